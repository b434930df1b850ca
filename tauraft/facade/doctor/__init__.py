"""The rules of ``tauraft doctor``: pure functions that turn the members' facts into findings."""
