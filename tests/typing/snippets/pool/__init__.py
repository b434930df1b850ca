"""A plugin in three versions, laid out as the plugin reference recommends. Each ``type: ignore`` is an expected error."""
