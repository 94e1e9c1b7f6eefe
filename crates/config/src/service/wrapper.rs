//! Finds what a wrapper script in `ExecStart=` passes to quorate. It never runs the script, so it only sees variables
//! and flags that are written out, and it leaves everything else as it was written.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

use quorate_base::host;

use super::unit_syntax::{expand_variables, split_words};

/// The most scripts that are read, so that a script that runs itself comes to an end.
const MAX_SCRIPTS: usize = 8;

/// What the scripts have shown so far.
#[derive(Default)]
struct ScriptReader {
    assigned: BTreeMap<String, String>,
    /// The words of the last line that runs `quorate server`.
    server_line: Vec<String>,
    scripts_read: usize,
}

/// Returns the assignments in the scripts that `command` runs, followed by the line that starts the server and by the
/// command's own arguments. `variable` returns the value of a variable in the service's environment.
pub(super) fn inline_scripts(command: &[String], variable: &dyn Fn(&str) -> Option<String>) -> Vec<String> {
    let mut reader = ScriptReader::default();
    reader.read_line(command, variable);

    let assignments = reader.assigned.iter().map(|(name, value)| format!("{name}={value}"));
    let arguments = command.iter().skip(command.iter().position(|word| word == "server").unwrap_or(1));
    assignments.chain(reader.server_line).chain(arguments.cloned()).collect()
}

/// Checks whether the file at `path` begins with `#!`.
pub(super) fn is_script(path: &str) -> bool {
    let mut start = [0; 2];
    host::open_file(Path::new(path)).and_then(|mut file| file.read_exact(&mut start)).is_ok() && start == *b"#!"
}

impl ScriptReader {
    fn read_line(&mut self, words: &[String], variable: &dyn Fn(&str) -> Option<String>) {
        let is_program = |word: &String| word.contains("quorate") || word.starts_with('$');
        if let Some(start) = words.windows(2).position(|pair| is_program(&pair[0]) && pair[1] == "server") {
            self.server_line = words[start..].to_vec();
        }

        // A file that a shell is told to read needs no `#!` line.
        let mut is_sourced = false;
        for word in words {
            if let Some((name, value)) = word.split_once('=')
                && !name.starts_with('-')
            {
                self.assigned.insert(name.to_owned(), value.to_owned());
            } else if word.starts_with('/') && (is_sourced || is_script(word)) {
                self.read_script(Path::new(word), variable);
            }
            is_sourced = word == "." || word == "source" || word.ends_with("sh");
        }
    }

    fn read_script(&mut self, path: &Path, variable: &dyn Fn(&str) -> Option<String>) {
        if self.scripts_read >= MAX_SCRIPTS || !path.is_file() {
            return;
        }
        self.scripts_read += 1;

        let bytes = host::read_small(path).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes).replace("\r\n", "\n").replace("\\\n", " ");
        for line in text.lines().filter(|line| !line.trim_start().starts_with('#')) {
            let expanded = expand_variables(line, |name| self.assigned.get(name).cloned().or_else(|| variable(name)));
            self.read_line(&split_words(&expanded), variable);
        }
    }
}
