//! Tests of the language. The expected outputs are those of Go 1.19.

use super::trial::{TestWorld, run_in};
use base::random::Random;

fn run(source: &str) -> Result<String, String> {
    run_in(&TestWorld::default(), source.as_bytes(), 3_000_000)
        .map(|output| String::from_utf8(output).unwrap())
}

/// Checks lines of the form `TEMPLATE => OUTPUT`.
fn check_outputs(cases: &str) {
    for (source, output) in cases.lines().filter_map(|line| line.trim().split_once(" => ")) {
        assert_eq!(run(source).as_deref(), Ok(output), "{source}");
    }
}

#[test]
fn actions_have_the_meaning_of_go() {
    check_outputs(
        r#"
        a {{- 1 -}} b {{-2}} {{- /* c */}} {{/* d */ -}} e => a1b -2 e
        {{range seq 1 5}}{{if eq . 2}}{{continue}}{{else if eq . 4}}{{break}}{{end}}{{.}}{{end}} => 13
        {{$x := 1}}{{if true}}{{$x := add $x 1}}{{$x}}{{end}}{{$x}}{{with 3}}{{$x = .}}{{end}}{{$x}} => 213
        {{$i := 0}}{{$e := 0}}{{range $i, $e = split "a,b" ","}}{{end}}{{$i}}{{$e}} => 1b
        {{define "n"}}{{if .}}{{template "n" sub . 1}}{{$}}{{end}}{{end}}{{template "n" 3}} => 123
        {{or 1 (div 1 0)}} {{and 0 (div 1 0)}} {{2 | and 1}} => 1 0 2
        {{(json "{}").a.b}} {{eq (json "{}").a nil}} {{range (json "{}").a}}x{{else}}y{{end}} => <no value> true y
        {{0o17}} {{017}} {{0b11}} {{1_000}} {{0x1p-2}} {{1+2i}} {{'\n'}} {{"\u00e9\x41\101"}} => 15 15 3 1000 0.25 (1+2i) 10 éAA
        {{index "ab" 1}} {{slice (seq 1 4) 1 3}} {{len "é"}} {{add 1e3 1}} => 98 [2 3] 2 1001
        {{$l := split "a,b" ","}}{{reverse $l}}{{$l}} {{split "aé" ""}} {{replace "ab" "" "-" -1}} => [b a][b a] [a é] -a-b-
        {{dir "a"}} {{dir "../a/../b/c"}} {{dir "/"}} {{base "/a//"}} {{toUpper "ßé"}} => . ../b / a ßÉ
        {{ls "/a"}} {{lsdir "/a/"}} {{ls "/"}} {{ls "/a/x"}} => [x x-1 y é] [x x-1 y] [top] [k x]
        {{getvs "/a/?"}} {{getvs "/*/[^y]*/k"}} {{getvs "/a/\\x"}} => [a/x a/é] [a/x-1/k a/x/k] [a/x]
        "#,
    );
}

#[test]
fn printf_has_the_verbs_of_go() {
    check_outputs(
        r#"
        {{printf "%5d|%-5d|%05d|%+d|%#x|%#o|%b|%.3d" 1 2 -3 4 255 8 5 7}} =>     1|2    |-0003|+4|0xff|010|101|007
        {{printf "%e|%8.3f|%g|%.3g|%G|%v|%v|%x" 1234.5 3.14159 1e21 1234.5 1e-7 100000.0 0.00001 1.5}} => 1.234500e+03|   3.142|1e+21|1.23e+03|1E-07|100000|1e-05|0x1.8p+00
        {{printf "%4s|%-4s|%.1s|%q|%+q|%#q|% X" "é" "b" "éa" "\x01\xff" "é" "a" "ab"}} =>    é|b   |é|"\x01\xff"|"\u00e9"|`a`|61 62
        {{printf "%c|%q|%U|%t|%T|%%" 233 233 233 true 1.0}} => é|'é'|U+00E9|true|float64|%
        {{printf "%[2]s %[1]s|%*d" "a" "b" 3}} => b a|%!(BADWIDTH)3
        {{printf "%d %s %s" "a" 1}}{{printf "" 1 nil}}{{printf "%"}} => %!d(string=a) %!s(int=1) %!s(MISSING)%!(EXTRA int=1, <nil>)%!(NOVERB)
        {{printf "%q %+v %#v" (split "a,b" ",") (get "/top") (map "a" 1)}} => ["a" "b"] {Key:/top Value:top} map[string]interface {}{"a":1}
        "#,
    );
}

#[test]
fn time_has_the_layouts_of_go() {
    check_outputs(
        r#"
        {{datetime.Format "2006-01-02T15:04:05.000Z07:00"}} => 2026-01-31T15:04:05.120+02:00
        {{datetime.UTC.Format "Mon Jan _2 3:4:5PM MST 06 Month Z0700"}} => Sat Jan 31 1:4:5PM UTC 26 Month Z
        {{datetime.UTC}} => 2026-01-31 13:04:05.12 +0000 UTC
        {{datetime.Month}} {{printf "%02d" datetime.Month}} {{(datetime.AddDate 0 1 0).Day}} {{datetime.Unix}} => January 01 3 1769864645
        "#,
    );
}

#[test]
fn output_may_be_binary() {
    let output = run_in(&TestWorld::default(), b"\xfe{{base64Decode \"/wA=\"}}", 100);
    assert_eq!(output.unwrap(), b"\xfe\xff\0");
}

#[test]
fn mistakes_are_named_with_their_line() {
    for (source, message) in [
        ("\n{{if}}", "t:2: missing value for if"),
        ("{{(1}}", "t:1: unclosed left paren"),
        ("{{1 | 2}}", "non executable command in pipeline stage 2"),
        ("{{break}}", "{{break}} outside {{range}}"),
        ("{{if 1}}{{$x := 1}}{{end}}\n\n{{$x}}", "t:3: undefined variable \"$x\""),
        ("{{.a-b}}", "unexpected \"-b\" in operand"),
        ("{{99999999999999999999}}", "bad number syntax"),
        (
            "{{define \"a\"}}1{{end}}{{define \"a\"}}2{{end}}",
            "multiple definition of template \"a\"",
        ),
        (
            "{{define \"a\"}}\n{{len 1}}{{end}}{{template \"a\"}}",
            "t:2:2: executing \"a\" at <len 1>: error calling len",
        ),
        ("{{template \"none\"}}", "template \"none\" not defined"),
        ("{{eq 1 1.0}}", "incompatible types for comparison"),
        ("{{(get \"/top\").Name}}", "can't evaluate field Name in type memkv.KVPair"),
        ("{{base}}", "wrong number of args for base: want 1 got 0"),
        ("{{1 | base}}", "wrong type for value; expected string; got int"),
        (
            "{{lookupIP \"silent.example.test\"}}",
            "error calling lookupIP: cannot look up `silent.example.test`: no answer",
        ),
    ] {
        let error = run(source).unwrap_err();
        assert!(error.contains(message), "{source}: {error}");
    }
}

#[test]
fn endless_templates_reach_a_limit() {
    let deep = |open: &str, close: &str| format!("{}1{}", open.repeat(5000), close.repeat(5000));
    let again =
        |inside: &str| format!(r#"{{{{define "a"}}}}{inside}{{{{end}}}}{{{{template "a"}}}}"#);
    let big = r#"{{$x := "x"}}{{range seq 1 22}}{{$x = print $x $x}}{{end}}"#;
    for (source, message) in [
        ("{{$l := seq 1 9999}}{{range $l}}{{range $l}}{{range $l}}{{end}}{{end}}{{end}}", "steps"),
        ("{{seq 0 9223372036854775807}}", "more than 2097152 items"),
        (&format!("{big}{{{{range seq 1 99}}}}{{{{$x}}}}{{{{end}}}}"), "longer than 64 MiB"),
        (&format!("{big}{{{{replace $x \"x\" $x -1}}}}"), "longer than 64 MiB"),
        (
            &format!(
                "{big}{{{{range seq 1 60}}}}{{{{$x = map \"a\" $x \"b\" $x}}}}{{{{end}}}}{{{{$x}}}}"
            ),
            "longer than 64 MiB",
        ),
        ("{{$m := 1}}{{range seq 1 9999}}{{$m = map \"a\" $m}}{{end}}", "levels of maps"),
        ("{{printf \"%999999999d\" 1}}", "larger than 60000"),
        (&deep("{{if 1}}", "{{end}}"), "levels of nesting"),
        (&format!("{{{{{}}}}}", deep("(", ")")), "levels of nesting"),
        (&again(r#"{{range seq 1 2}}{{template "a"}}{{end}}"#), "maximum template depth"),
        (
            &again(&format!(r#"{{{{template "a" {}1{}}}}}"#, "(not ".repeat(90), ")".repeat(90))),
            "maximum template depth",
        ),
    ] {
        let error = run(source).unwrap_err();
        assert!(error.contains(message), "{source:.80}: {error}");
    }
    let stopped = TestWorld([("STOPPED".to_owned(), String::new())].into());
    assert!(run_in(&stopped, b"{{1}}", 100).unwrap_err().ends_with("confd is stopping"));
}

fn pick<'a>(random: &Random, words: &'a str) -> &'a str {
    let words: Vec<_> = words.split(' ').collect();
    words[usize::try_from(random.below(words.len() as u64)).unwrap()]
}

fn random_operand(random: &Random, depth: u32) -> String {
    const ATOMS: &str = r#"0 1 -1 3 9223372036854775807 1.5 1e300 2i 'é' true nil . $ $x .Key $x.a "" "a" "é\xff" "/a" "/*/[a-z]" "%v" "%#-8.3x%[1]q" "%+*.*g" "{\"a\":[null]}" datetime datetime.Month"#;
    const FUNCTIONS: &str = "and or not eq lt len index slice call print printf html js urlquery exists get getv gets \
        getvs ls lsdir base dir split join replace toUpper contains trimSuffix base64Decode json jsonArray map atoi \
        add div mod seq reverse sortByLength sortKVByLength datetime.Format datetime.AddDate datetime.Add";
    if depth == 0 || random.one_in(2) {
        return pick(random, ATOMS).to_owned();
    }
    let arguments: Vec<_> =
        (0..random.between(1, 4)).map(|_| random_operand(random, depth - 1)).collect();
    format!("({} {})", pick(random, FUNCTIONS), arguments.join(" "))
}

fn random_template(random: &Random, depth: u32) -> String {
    let operand = random_operand(random, 3);
    match pick(random, if depth == 0 { "show set" } else { "show set if with range block" }) {
        "show" => format!("text {{{{- {operand}}}}}"),
        "set" => format!("{{{{$x = {operand}}}}}"),
        "block" => format!(
            "{{{{block \"{depth}\" {operand}}}}}{{{{$x := .}}}}{}{{{{end}}}}",
            random_template(random, depth - 1)
        ),
        keyword => format!(
            "{{{{{keyword} {operand}}}}}{}{{{{else}}}}none{{{{end}}}}",
            random_template(random, depth - 1)
        ),
    }
}

/// `COREBOX_TEMPLATE_SEEDS` chooses a longer run.
#[test]
fn random_templates_end_with_an_output_or_a_line() {
    let count = base::cli::environment::variable("COREBOX_TEMPLATE_SEEDS")
        .map_or(10_000, |count| count.parse().unwrap());
    let mut outputs = 0;
    for seed in 0..count {
        let random = Random::seeded(seed);
        let mut source = format!("{{{{$x := 1}}}}{}", random_template(&random, 2)).into_bytes();
        while random.one_in(3) {
            let [from, to] =
                [0; 2].map(|_| usize::try_from(random.below(source.len() as u64)).unwrap());
            source[to] =
                if random.one_in(2) { source[from] } else { random.next_u64().to_le_bytes()[0] };
        }
        let ended = std::panic::catch_unwind(|| run_in(&TestWorld::default(), &source, 10_000));
        match ended.unwrap_or_else(|_| panic!("seed {seed}: {}", source.escape_ascii())) {
            Ok(_) => outputs += 1,
            Err(error) => assert!(
                error.starts_with("template: t:") && !error.contains('\n'),
                "seed {seed}: {error}"
            ),
        }
    }
    assert!(outputs > count / 5, "only {outputs} templates have an output");
}

#[test]
fn printed_constants_parse_to_the_same_value() {
    for seed in 0..2000 {
        let random = Random::seeded(seed);
        let bits = random.next_u64();
        let float = f64::from_bits(random.below(0x7ff << 52));
        let text = bits.to_le_bytes().map(|byte| format!("\\x{byte:02x}")).concat();
        for (verb, constant) in [
            ("q", format!("\"{text}\"")),
            ("+q", format!("\"{text}\"")),
            ("#x", bits.cast_signed().to_string()),
            (".17e", format!("{float:e}")),
        ] {
            let printed = run(&format!("{{{{printf \"%{verb}\" {constant}}}}}")).unwrap();
            assert_eq!(
                run(&format!("{{{{eq {printed} {constant}}}}}")).as_deref(),
                Ok("true"),
                "seed {seed}: {printed}"
            );
        }
    }
}
