from gluon import DAL, Field, current

assert current.request.global_settings.web2py_version.startswith("2.26.1")
db = DAL("sqlite://shop.sqlite")
db.define_table("purchase", Field("name"))
db.executesql("CREATE TABLE IF NOT EXISTS line (purchase REFERENCES purchase DEFERRABLE INITIALLY DEFERRED)")
