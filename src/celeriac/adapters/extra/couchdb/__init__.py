"""CouchDB as a broker and as a result backend."""
