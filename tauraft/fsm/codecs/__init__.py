"""The encoders and decoders of scalars, records and batches, from which ``codec`` and ``tables`` are built."""
