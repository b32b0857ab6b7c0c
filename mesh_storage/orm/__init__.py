"""The statements of any mapped class, ours or a service's: what `uow.repository(Device)` sends."""
