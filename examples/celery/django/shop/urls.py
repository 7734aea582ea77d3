"""The shop's only view, which accepts an order."""

from django.db import transaction
from django.http import HttpResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST

from shop.tasks import confirm


@csrf_exempt
@require_POST
def buy(request, order, customer):
    with transaction.atomic():
        # Save the order here. The task is sent only after the transaction commits.
        confirm.delay_on_commit(order, customer)
    return HttpResponse(f"order {order} is taken\n", status=202)


urlpatterns = [path("orders/<int:order>/<str:customer>", buy)]
