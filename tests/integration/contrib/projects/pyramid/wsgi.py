from pyramid.paster import get_app

application = get_app("site.ini", options={"store": "celeriac.db"})
