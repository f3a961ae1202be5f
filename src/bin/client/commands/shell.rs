//! The arguments of `client shell`. The shell runs the other commands, so it lives above them, in [`crate::shell`].

use crate::support::user_identity::UserIdentityArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  client shell\n  client shell --nodes 10.0.0.1,10.0.0.2 --user alice     set default \
     flags\n  cat commands.txt | client shell\n\nAccepts any `client` command, with or without the leading \
     `client`. Tab completes, Ctrl-C cancels the running command, and Ctrl-D exits. With piped input, each line is a \
     command, and the exit code is that of the last failed command."
)]
pub struct ShellArguments {
    #[command(flatten)]
    pub user: UserIdentityArguments,
}
