"""The sync API, generated from `mesh_storage.aio` by `make generate`.

A module without the "Do not edit" header is written by hand, because threads and tasks differ there. The
counterparts of four modules of `aio/` are in `_postgres/blocking/` instead.
"""
