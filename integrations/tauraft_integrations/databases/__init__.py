"""Hooks that report the transactions of Django and SQLAlchemy to ``tauraft.handle.transactions`` (SAFETY 126).

Importing a module installs its hooks. tauraft does that by itself, when a program that has imported the library acquires
a hold or claim. Every frozen program therefore contains these modules. They have no ``import`` statement for their library,
because PyInstaller would then add it to programs that do not use it.
"""
