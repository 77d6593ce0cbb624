from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True

    operations = [  # noqa: RUF012
        migrations.CreateModel(
            name="Fence",
            fields=[
                ("digest", models.CharField(max_length=64, primary_key=True, serialize=False)),
                ("name", models.TextField()),
                ("token", models.BigIntegerField()),
            ],
            options={"db_table": "lockkeeper_django_fence", "default_permissions": ()},
        )
    ]
