"""A secret in a file, and what follows from it."""

import ssl

from multiraft.secret import ROLES, new_secret, read_secrets
from multiraft.transport.authority import authorities_pem, token_of


class Secret:
    def __init__(self, folder, name="secret"):
        self.path = folder / name
        self.path.write_text(new_secret())
        (self.bytes,) = read_secrets(self.path)
        self.tokens = {role: token_of(self.bytes, role) for role in ROLES}
        self.ca = authorities_pem([self.bytes])

    def token_file(self, role):
        (path := self.path.with_name(f"{self.path.name}.{role}")).write_text(self.tokens[role] + "\n")
        return path

    def context(self):
        """As other programs verify: strictly, and by name."""
        return ssl.create_default_context(cadata=self.ca)


def bearer(token):
    return {} if token is None else {"Authorization": f"Bearer {token}"}
