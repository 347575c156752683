extensions = ["celeriac.contrib.sphinx"]
