"""The console's JSON endpoints, one module for each subject. They call `app.operations` and shape its results.

Every function with a decorator of `celeriac.console.endpoint` in a module of this package is served.
"""
