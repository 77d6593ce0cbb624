from django.apps import AppConfig


class LockkeeperConfig(AppConfig):
    name = "lockkeeper.django"
    label = "lockkeeper"
