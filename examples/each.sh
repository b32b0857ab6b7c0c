# Run a command for every line "NAME URL" of databases.txt, and continue after a failure.
status=0
while read -r NAME MESH_STORAGE_URL || [ -n "$NAME" ]; do
    case $NAME in "" | "#"*) continue ;; esac
    export NAME MESH_STORAGE_URL
    [ -n "$MESH_STORAGE_URL" ] && sh -c "$1" < /dev/null || { echo "failed for $NAME" >&2; status=1; }
done < databases.txt || exit 1
exit $status
