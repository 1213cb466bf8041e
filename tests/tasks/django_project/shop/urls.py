"""A task outside of the module ``tasks``."""

from django.tasks import task


@task
def beside_a_view():
    return "found"


urlpatterns = []
