"""Modules that the scripts measure-* share."""
