class CouchbaseException(Exception):
    pass


class AuthenticationException(CouchbaseException):
    pass


class BucketNotFoundException(CouchbaseException):
    pass


class CasMismatchException(CouchbaseException):
    pass


class DocumentExistsException(CouchbaseException):
    pass


class DocumentNotFoundException(CouchbaseException):
    pass
