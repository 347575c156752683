"""Tools for testing applications that use Celeriac: a sandbox and an in-process worker."""
