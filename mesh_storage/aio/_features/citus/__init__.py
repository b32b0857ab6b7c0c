"""The code that only a Citus cluster needs: finding its shards, and writing to and monitoring its workers."""
