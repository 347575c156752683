"""Pages for customers, who need only the address of their order, and for the members of tenants, who log in."""

from uuid import UUID, uuid4

from django import forms
from django.contrib.auth.decorators import login_required
from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.views.decorators.cache import never_cache
from django.views.decorators.http import require_POST

from orders import services
from orders.models import Export, Order, Product, Status

ROWS_SHOWN = 50


class OrderForm(forms.Form):
    """A real site gets the card's token from a script of its provider."""

    order_id = forms.UUIDField(widget=forms.HiddenInput, initial=uuid4)
    email = forms.EmailField(max_length=254)
    card_token = forms.ChoiceField(label="Card", choices=[("good", "A good card"), ("declined", "A declined card")])


def catalog(request: HttpRequest) -> HttpResponse:
    products = Product.objects.select_related("tenant").order_by("name")
    return render(request, "orders/catalog.html", {"products": products})


@never_cache  # each form has an order id of its own
def buy(request: HttpRequest, product_id: int) -> HttpResponse:
    product = get_object_or_404(Product, id=product_id)
    form = OrderForm(request.POST or None)
    if form.is_valid():
        try:
            return redirect("order", services.place_order(product, **form.cleaned_data).id)
        except services.SoldOut:
            form.add_error(None, "This product is sold out.")
    return render(request, "orders/buy.html", {"product": product, "form": form})


def show_order(request: HttpRequest, order_id: UUID) -> HttpResponse:
    return render(request, "orders/order.html", {"order": get_object_or_404(Order, id=order_id)})


@require_POST
def cancel(_request: HttpRequest, order_id: UUID) -> HttpResponse:
    services.close_order(get_object_or_404(Order, id=order_id), Status.CANCELLED)
    return redirect("order", order_id)


@login_required
def dashboard(request: HttpRequest) -> HttpResponse:
    tenants = request.user.tenants.order_by("name")
    orders = Order.objects.filter(product__tenant__in=tenants, status=Status.PAID).select_related("product")
    exports = Export.objects.filter(tenant__in=tenants).select_related("tenant")
    context = {
        "tenants": tenants,
        "orders": orders.order_by("placed_at")[:ROWS_SHOWN],
        "exports": exports.order_by("-requested_at")[:ROWS_SHOWN],
        "user": request.user,
    }
    return render(request, "orders/dashboard.html", context)


@login_required
@require_POST
def ship(request: HttpRequest, order_id: UUID) -> HttpResponse:
    order = get_object_or_404(Order, id=order_id, product__tenant__members=request.user)
    services.close_order(order, Status.SHIPPED)
    return redirect("order", order_id)  # shows whether the customer has cancelled it meanwhile


@login_required
@require_POST
def start_export(request: HttpRequest, tenant_id: int) -> HttpResponse:
    services.request_export(get_object_or_404(request.user.tenants, id=tenant_id))
    return redirect("dashboard")


@login_required
def download(request: HttpRequest, export_id: int) -> HttpResponse:
    export = get_object_or_404(Export.objects.exclude(content=""), id=export_id, tenant__members=request.user)
    return HttpResponse(export.content, content_type="text/csv")
