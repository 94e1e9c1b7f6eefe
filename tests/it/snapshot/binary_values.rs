//! How the snapshot commands print keys and values that are not plain text, on a terminal and into a pipe.

use std::process::{Command, Stdio};

use quorate_base::shell::quote;
use quorate_base::text::is_control;
use quorate_boltdb::protobuf::MessageBuilder;

use crate::kit::{Etcd, Node};

/// Returns the `ConfigMap` `shop/settings` as kube-apiserver stores it, with one entry that has this value.
pub fn config_map(data: &[u8]) -> Vec<u8> {
    let message = || MessageBuilder::of(Vec::new());
    let type_meta = message().bytes(1, b"v1").bytes(2, b"ConfigMap").encoded();
    let metadata = message().bytes(1, b"settings").bytes(3, b"shop").encoded();
    let object = message().bytes(1, &metadata).bytes(2, &message().bytes(1, b"k").bytes(2, data).encoded()).encoded();
    [&b"k8s\0"[..], &message().bytes(1, &type_meta).bytes(2, &object).encoded()].concat()
}

/// Runs `quorate etcd-snapshot` with its standard output on a terminal, and returns what the terminal received.
#[track_caller]
fn on_terminal(node: &Node, args: &[&str]) -> String {
    let quorate = node.quorate_command(&[&["etcd-snapshot"], args].concat());
    let words = [quorate.get_program()].into_iter().chain(quorate.get_args());
    let line: Vec<String> = words.map(|word| quote(word.to_str().unwrap())).collect();
    let mut script = Command::new("script");
    script.envs(quorate.get_envs().filter_map(|(name, value)| Some((name, value?))));
    script.args(["--quiet", "--return", "--command", &line.join(" "), "/dev/null"]);
    let mut running = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    // At the end of its input, `script` would send a character that the terminal echoes.
    let _input = running.stdin.take();
    let ended = running.wait_with_output().unwrap();
    let screen = String::from_utf8(ended.stdout).unwrap().replace("\r\n", "\n");
    assert!(ended.status.success(), "{args:?}: {screen}");
    assert!(screen.chars().all(|c| c == '\n' || !is_control(c)), "{args:?}: {screen:?}");
    screen
}

#[test]
fn terminal_gets_a_description_and_pipe_gets_the_exact_bytes() {
    let mut node = Node::new(&Etcd::usual());
    node.start_ready();
    node.access().put("/other").unwrap();
    node.quorate(&["etcd-snapshot", "save", "--wait", "--name=before"]).succeeds();
    let object = config_map(b"\x1b[2J");
    let cases: [(&str, &[u8], &str); 5] = [
        ("/object", &object, "ConfigMap shop/settings (v1"),
        ("/secret", b"k8s:enc:aescbc:v1:key1:\x1b\xff", "encrypted at rest"),
        ("/binary", b"\xff\0\x07", "binary data"),
        ("/text\x1b[31m", "a\x1b]0;title\x07\u{9b}".as_bytes(), r"a\x1b]0;title\x07\xc2\x9b"),
        ("/plain", b"one\ntwo", "one"),
    ];
    for (key, value, _) in cases {
        node.access().ask(async |client| client.put(key, value, None).await.ok()).unwrap();
    }
    node.quorate(&["etcd-snapshot", "save", "--wait", "--name=after"]).succeeds();
    for (key, value, shown) in cases {
        let screen = on_terminal(&node, &["get", "after", key]);
        assert!(screen.contains(shown), "{screen}");
        assert_eq!(screen.contains("| head -c -1"), key != "/plain", "{screen}");
        let screen = on_terminal(&node, &["history", "after", key]);
        assert!(screen.contains(shown), "{screen}");
        let piped = node.quorate_command(&["etcd-snapshot", "get", "after", key]).output().unwrap();
        assert_eq!(piped.stdout, [value, b"\n"].concat());
    }
    assert!(on_terminal(&node, &["get", "after", "/plain"]).ends_with("one\ntwo\n"));
    for format in ["table", "json", "yaml"] {
        for command in [&["ls", "after"][..], &["diff", "before", "after"], &["history", "after", cases[3].0]] {
            on_terminal(&node, &[command, &["-o", format]].concat());
        }
    }
    node.stop();
}
