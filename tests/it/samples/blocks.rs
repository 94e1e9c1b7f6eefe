//! Finds and replaces the samples in the text of a Markdown page. All other text stays as it is.

use std::ops::Range;

/// A `text` block below `<!-- sample: NAME -->` or `<!-- sample: NAME with command -->`.
#[derive(Debug)]
pub struct SampleBlock {
    pub name: String,
    /// Whether the block begins with the command, after a `$` prompt.
    pub shows_command: bool,
    /// The lines between the fences, without the indentation of a list item.
    pub text: String,
    indent: usize,
    lines: Range<usize>,
}

pub fn find_blocks(page: &str) -> Vec<SampleBlock> {
    let lines: Vec<&str> = page.lines().collect();
    let mut blocks = Vec::new();
    for (number, line) in lines.iter().enumerate() {
        let Some(marker) = line.trim().strip_prefix("<!-- sample: ").and_then(|rest| rest.strip_suffix(" -->")) else {
            continue;
        };
        let name = marker.trim_end_matches(" with command");
        let indent = line.len() - line.trim_start().len();

        assert_eq!(lines.get(number + 1).map(|line| line.trim()), Some("```text"), "the line after {line}");
        let first = number + 2;
        let end = first + lines[first..].iter().position(|line| line.trim() == "```").expect("a closing fence");
        let text = lines[first..end].iter().map(|line| format!("{}\n", line.get(indent..).unwrap_or(""))).collect();

        blocks.push(SampleBlock {
            name: name.to_owned(),
            shows_command: name != marker,
            text,
            indent,
            lines: first..end,
        });
    }
    blocks
}

/// Returns `page` with the new text of each block. A block stays unchanged if `new_text` returns `None`.
pub fn replace_blocks(page: &str, new_text: impl Fn(&SampleBlock) -> Option<String>) -> String {
    let mut lines: Vec<String> = page.lines().map(str::to_owned).collect();
    // Go backward, so that the line numbers of the remaining blocks stay valid.
    for block in find_blocks(page).into_iter().rev() {
        let Some(text) = new_text(&block) else { continue };
        let indented = text.lines().map(|line| format!("{}{line}", " ".repeat(block.indent)).trim_end().to_owned());
        lines.splice(block.lines, indented);
    }
    lines.join("\n") + "\n"
}

#[test]
fn replaced_blocks_keep_the_indentation_of_their_list_item() {
    let page = |first: &str, second: &str| {
        format!(
            "1. Run it:\n\n   <!-- sample: one -->\n   ```text\n{first}   ```\n\n\
             <!-- sample: two with command -->\n```text\n{second}```\n\n```text\nother\n```\n"
        )
    };

    let replaced = replace_blocks(&page("", "old\n"), |block| Some(format!("{}\n\n  end\n", block.name)));
    assert_eq!(replaced, page("   one\n\n     end\n", "two\n\n  end\n"));

    let blocks = find_blocks(&replaced);
    let found: Vec<_> = blocks.iter().map(|block| (block.shows_command, block.text.as_str())).collect();
    assert_eq!(found, [(false, "one\n\n  end\n"), (true, "two\n\n  end\n")]);
}
