"""The rule ``released`` of ``check_fsm``: the code of a released version may change only if its behaviour does not.

A committed text file holds a copy of the code that the version uses. Comparing source misses no edit, and running the
copy beside the edited code lets an author accept a refactor without accepting a slip in it. The file holds source
instead of hashes or recorded steps, so it gives a diff, and depends on the version of neither Python nor tauraft.

- ``check`` decides whether the test fails, and whether the file is written. ``record`` is the file's format.
- ``used_code`` selects the code. ``project`` finds the modules, ``modules`` resolves their names, ``references`` and
  ``effects`` say what a statement reads and changes, ``aliases`` finds the other names of a changed object, ``texts``
  removes prose, and ``rendering`` writes the result. ``secret_names`` finds what looks like a password in it.
- ``search`` looks for steps on which the two differ. ``values`` generates their fields, ``observer`` notes what they
  did, and ``copy_process`` runs the copy.
"""
