"""Background tasks."""

from celery import shared_task
from django.core.mail import send_mail


@shared_task
def confirm(order, customer):
    send_mail(f"Order {order}", "Thank you. It is on its way.", "shop@example.com", [customer])
