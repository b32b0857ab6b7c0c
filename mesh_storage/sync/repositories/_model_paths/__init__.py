"""The paths of the sync model repositories, generated from `aio/repositories/_model_paths/`."""
