"""The former location of ``tauraft.holds``."""
