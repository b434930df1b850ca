"""The checks of a plugin's classes: mistaken declarations, state outside of tables, and incompatible schemas."""
