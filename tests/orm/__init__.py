"""Repositories for the models of a service."""
