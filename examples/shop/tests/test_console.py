def test_only_staff_see_the_console(client, seller):
    assert client.get("/console/").status_code == 403
    seller.is_staff = True
    seller.save()
    assert client.get("/console/").status_code == 200
