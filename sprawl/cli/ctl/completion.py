"""``sprawlctl completion``: print completion scripts for bash, zsh, fish and PowerShell."""

import os

import click
from click.shell_completion import (
    BashComplete,
    CompletionItem,
    FishComplete,
    ShellComplete,
    ZshComplete,
    add_completion_class,
)

from sprawl.cli.ctl.common.options import Choice


@add_completion_class
class _PowerShell(ShellComplete):
    """PowerShell completion, which click does not provide."""

    name = "powershell"
    source_template = """\
Register-ArgumentCompleter -Native -CommandName %(prog_name)s -ScriptBlock {
    param($word, $ast, $cursor)
    $env:COMP_WORDS = ($ast.CommandElements | ForEach-Object { $_.ToString() }) -join "`n"
    $env:COMP_CWORD = $word
    $env:%(complete_var)s = "powershell_complete"
    try {
        %(prog_name)s | ForEach-Object {
            $value, $help = $_ -split "`t", 2
            if (-not $help) { $help = $value }
            [System.Management.Automation.CompletionResult]::new(
                $value, $value, 'ParameterValue', $help)
        }
    } finally {
        Remove-Item Env:COMP_WORDS, Env:COMP_CWORD, Env:%(complete_var)s
    }
}
"""

    def get_completion_args(self) -> tuple[list[str], str]:
        """Return the completed arguments and the word under the cursor."""
        words = os.environ.get("COMP_WORDS", "").split("\n")[1:]
        incomplete = os.environ.get("COMP_CWORD", "")
        if incomplete and words and words[-1] == incomplete:
            words.pop()
        return words, incomplete

    def format_completion(self, item: CompletionItem) -> str:
        """Return the value and its help, separated by a tab."""
        return f"{item.value}\t{item.help or ''}"


_SHELLS: dict[str, type[ShellComplete]] = {
    "bash": BashComplete,
    "zsh": ZshComplete,
    "fish": FishComplete,
    "powershell": _PowerShell,
}


@click.command()
@click.argument("shell", type=Choice(list(_SHELLS)))
@click.pass_context
def completion(ctx: click.Context, shell: str) -> None:
    """Print a shell completion script.

    For bash, run `source <(sprawlctl completion bash)`.
    """
    root = ctx.find_root()
    completer = _SHELLS[shell](root.command, {}, "sprawlctl", "_SPRAWLCTL_COMPLETE")
    # Avoid click's ``source()``, which runs bash to check its version.
    click.echo(completer.source_template % completer.source_vars())
