//! Finds what a wrapper script in `ExecStart=` passes to quorate. It never runs the script, so it only sees variables
//! and flags that are written out, and it leaves everything else as it was written.

use std::collections::BTreeMap;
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
    assignments.chain(reader.server_line).chain(command.iter().skip(1).cloned()).collect()
}

impl ScriptReader {
    fn read_line(&mut self, words: &[String], variable: &dyn Fn(&str) -> Option<String>) {
        let is_program = |word: &String| word.contains("quorate") || word.starts_with('$');
        if let Some(start) = words.windows(2).position(|pair| is_program(&pair[0]) && pair[1] == "server") {
            self.server_line = words[start..].to_vec();
        }

        let mut is_sourced = false;
        for word in words {
            if let Some((name, value)) = word.split_once('=')
                && !name.starts_with('-')
            {
                self.assigned.insert(name.to_owned(), value.to_owned());
            } else if word.starts_with('/') {
                self.read_script(Path::new(word), is_sourced, variable);
            }
            is_sourced = word == "." || word == "source" || word.ends_with("sh");
        }
    }

    /// Reads a file if it is a script. Only a file that a shell is told to read needs no `#!` line.
    fn read_script(&mut self, path: &Path, is_sourced: bool, variable: &dyn Fn(&str) -> Option<String>) {
        if self.scripts_read >= MAX_SCRIPTS || !path.is_file() {
            return;
        }
        let bytes = host::read_small(path).unwrap_or_default();
        if !is_sourced && !bytes.starts_with(b"#!") {
            return;
        }
        self.scripts_read += 1;

        let text = String::from_utf8_lossy(&bytes).replace("\r\n", "\n").replace("\\\n", " ");
        for line in text.lines().filter(|line| !line.trim_start().starts_with('#')) {
            let expanded = expand_variables(line, |name| self.assigned.get(name).cloned().or_else(|| variable(name)));
            self.read_line(&split_words(&expanded), variable);
        }
    }
}
