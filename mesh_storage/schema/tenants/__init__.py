"""The operations with which an application's revision isolates tenants."""
