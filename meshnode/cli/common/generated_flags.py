"""A command whose flags are derived from declarations elsewhere."""

from __future__ import annotations

from collections.abc import Iterable

import click


class GeneratedCommand(click.Command):
    """Generates its flags on first use, so that listing the commands imports little.

    An option of the command replaces the generated flag with the same parameter name.
    """

    _is_generated = False

    def generated(self) -> Iterable[click.Option]:
        """Return the flags."""
        raise NotImplementedError

    @property
    def params(self) -> list[click.Parameter]:
        """The generated flags, followed by the command's own parameters."""
        if not self._is_generated:
            own = {parameter.name for parameter in self._params}
            self._params[:0] = [option for option in self.generated() if option.name not in own]
            self._is_generated = True
        return self._params

    @params.setter
    def params(self, params: list[click.Parameter]) -> None:
        self._params = params
