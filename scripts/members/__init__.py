"""Modules and database clients that the checks of database clusters share."""
