"""Actions that create, enable, disable and delete users."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from cli.operations import losses
from cli.shell_quoting import command_line
from cli.web.actions.base import Action, Field, Preview, Values
from dledger.access.credentials import make_secret
from dledger.errors import NotFoundError

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.admin.users import UserDescription


async def get_user(admin: AsyncAdmin, name: str) -> UserDescription:
    """Return a user's description.

    Raises:
        NotFoundError: The user does not exist or is not visible to the caller.
        DLedgerError: The caller may not list users.
    """
    for user in await admin.users().list():
        if user.name == name:
            return user
    raise NotFoundError(f"there is no user {name}, or you may not see it")


async def _preview_create_user(_admin: AsyncAdmin, values: Values) -> Preview:
    name = values["name"]
    effects = [f"{name} can log in, and may do nothing yet.", "The secret is shown once."]
    return Preview(effects=effects, command=command_line("user create", name))


async def _create_user(admin: AsyncAdmin, values: Values) -> str:
    secret = make_secret()
    await admin.users().create(values["name"], secret)
    return f"The secret of {values['name']}, which will not be shown again: {secret}"


async def _preview_switch_user(admin: AsyncAdmin, values: Values) -> Preview:
    name, is_on = values["name"], values["on"] == "1"
    await get_user(admin, name)
    effects = [
        f"{name} may connect again."
        if is_on
        else (f"All clients of {name} lose access immediately.")
    ]
    command = command_line("user update", name, enable=is_on, disable=not is_on)
    return Preview(effects=effects, command=command)


async def _switch_user(admin: AsyncAdmin, values: Values) -> str:
    is_on = values["on"] == "1"
    await admin.users().update(values["name"], is_enabled=is_on)
    return f"{values['name']} is {'enabled' if is_on else 'disabled'}"


async def _preview_delete_user(admin: AsyncAdmin, values: Values) -> Preview:
    name = values["name"]
    await get_user(admin, name)
    effects = [f"{name} is deleted. The user's clients lose access immediately."]
    effects += (await losses.of_rules(admin, name)).lines
    return Preview(effects=effects, command=command_line("user delete", name), confirm=name)


async def _delete_user(admin: AsyncAdmin, values: Values) -> str:
    await admin.users().delete(values["name"])
    return f"User {values['name']} was deleted"


def to_users(_values: Values) -> str:
    """Return the URL of the user list."""
    return "/users"


CREATE_USER: Final = Action(
    title="Create a user",
    verb="Create",
    given=(),
    inputs=(Field(name="name", label="Name"),),
    preview=_preview_create_user,
    apply=_create_user,
    back=to_users,
)
SWITCH_USER: Final = Action(
    title="Enable or disable user {name}",
    verb="Confirm",
    given=("name", "on"),
    preview=_preview_switch_user,
    apply=_switch_user,
    back=to_users,
)
DELETE_USER: Final = Action(
    title="Delete user {name}",
    verb="Delete for good",
    given=("name",),
    preview=_preview_delete_user,
    apply=_delete_user,
    back=to_users,
)
