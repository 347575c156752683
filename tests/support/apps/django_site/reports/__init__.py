"""An app that counts words in the background."""
