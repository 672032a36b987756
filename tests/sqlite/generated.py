"""Prints, as JSON, the scripts that Django or Alembic generates for a shop and its later changes."""

import io
import json
import sys


def django_scripts():
    import django
    from django.conf import settings

    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
    django.setup()
    from django.db import connection, migrations, models
    from django.db.migrations.state import ProjectState
    from django.db.models.functions import Now

    key = "id", models.BigAutoField(primary_key=True)
    steps = [
        [
            migrations.CreateModel("Customer", [key, ("name", models.CharField(max_length=20, null=True))]),
            migrations.CreateModel(
                "Sale",
                [
                    key,
                    ("customer", models.ForeignKey("shop.Customer", models.CASCADE)),
                    ("created", models.DateTimeField(db_default=Now())),
                    ("details", models.JSONField(null=True)),
                ],
            ),
        ],
        [
            migrations.AlterField(
                "Customer", "name", models.CharField(max_length=50, default="?", unique=True)
            )
        ],
        [migrations.AddField("Customer", "since", models.DateTimeField(db_default=Now()))],
        [migrations.AddField("Customer", "friends", models.ManyToManyField("shop.Customer"))],
        [migrations.RenameField("Customer", "name", "title"), migrations.RemoveField("Sale", "details")],
        [migrations.AddField("Sale", "cents", models.PositiveIntegerField(default=0, db_index=True))],
    ]
    state = ProjectState()
    for operations in steps:
        migration = migrations.Migration("step", "shop")
        migration.operations = operations
        with connection.schema_editor(collect_sql=True) as editor:
            state = migration.apply(state, editor, collect_sql=True)
        yield "\n".join(["BEGIN;", *editor.collected_sql, "COMMIT;"])  # as `sqlmigrate` prints it


def alembic_scripts():
    import sqlalchemy as sa
    from alembic.migration import MigrationContext
    from alembic.operations import Operations

    def columns():
        return sa.Column("id", sa.Integer, primary_key=True), sa.Column("name", sa.String(20))

    def create(op):
        op.create_table("shop_customer", *columns())
        op.create_table(
            "shop_sale",
            sa.Column("id", sa.Integer, primary_key=True),
            sa.Column("customer_id", sa.Integer, sa.ForeignKey("shop_customer.id", ondelete="CASCADE")),
            sa.Column("created", sa.DateTime, server_default=sa.func.now()),
        )

    def alter(op):
        before = sa.Table("shop_customer", sa.MetaData(), *columns())
        with op.batch_alter_table("shop_customer", copy_from=before) as batch:
            batch.alter_column("name", nullable=False, type_=sa.Text, new_column_name="title")
            batch.add_column(sa.Column("since", sa.DateTime, server_default=sa.func.now()))

    for step in (create, alter):
        options = {"as_sql": True, "output_buffer": (output := io.StringIO())}
        step(Operations(MigrationContext.configure(dialect_name="sqlite", opts=options)))
        yield output.getvalue()


if __name__ == "__main__":
    json.dump([*{"django": django_scripts, "alembic": alembic_scripts}[sys.argv[1]]()], sys.stdout)
