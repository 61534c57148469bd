use super::{Regions, file::parse};
use std::time::Duration;

const PLAIN: &str =
    ",Paris,São Paulo,Tokyo\nParis,0,190.5,220\nSão Paulo,190.5,0,260\nTokyo,220,260,0\n";

fn plain() -> Regions {
    parse(PLAIN.as_bytes()).expect("it is valid")
}

#[test]
fn a_matrix_has_names_and_round_trips() {
    let regions = plain();
    assert_eq!(regions.names(), ["Paris", "São Paulo", "Tokyo"]);
    assert_eq!(regions.round_trip(1, 0), Duration::from_micros(190_500));
    assert_eq!(regions.find("SÃO PAULO"), Some(1));
}

#[test]
fn the_forms_that_people_save_give_the_same_matrix() {
    let semicolons = PLAIN.replace(',', ";").replace('.', ",");
    let header = ",Paris,São Paulo,Tokyo\n";
    let forms = [
        format!("\u{feff}{}", semicolons.replace('\n', "\r\n")),
        format!("sep=;\n{semicolons}"),
        format!("Round trips, in ms;;;\n;;;\nfrom/to{semicolons};;;\nSource: ping, May\n"),
        PLAIN.replace(',', "\t"),
        PLAIN.replace("190.5", "\"190,5\""),
        PLAIN.replace("220", "220 ms").replace(',', " , "),
        PLAIN.replace('\n', ",,\n"),
        PLAIN.lines().map(|line| format!(",{line}\n")).collect(),
        PLAIN[1..].to_owned(),
        PLAIN.replacen('\n', "\n,(ms),(ms),(ms)\n", 1),
        format!("{header}Paris,-,190.5,220\nSão Paulo,,-,260\n"),
        format!("{header}Paris\nSão Paulo,190.5\ntokyo,220,260\n"),
        format!("{header}Paris,0,190.5,220\nSão Paulo,0,0,260\nTokyo,0,0,0\n"),
        format!("{header}Tokyo,221,260,0\nParis,0,190.5,219\n"),
    ];
    for form in forms {
        assert_eq!(parse(form.as_bytes()), Ok(plain()), "{form}");
    }
    let utf16 = format!("\u{feff}{}", PLAIN.replace(',', "\t"));
    let utf16: Vec<_> = utf16.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(parse(&utf16), Ok(plain()));
}

#[test]
fn three_decimals_are_a_fraction_only_if_another_cell_shows_it() {
    let first = |text: &str| parse(text.as_bytes()).map(|regions| regions.round_trip(0, 1));
    let error = first(";a;b\na;0;1.234\n").expect_err("it may be 1234 ms");
    assert!(
        error.contains("`1.234` is ambiguous; write 1234"),
        "{error}"
    );
    assert_eq!(
        first(";a;b\na;0.4;1.234\n"),
        Ok(Duration::from_micros(1_234))
    );
    assert_eq!(
        first(";a;b\na;0;70,125\n"),
        Ok(Duration::from_micros(70_125))
    );
    assert_eq!(
        first(";a;b\na;0;1.234,5\n"),
        Ok(Duration::from_micros(1_234_500))
    );
}

#[test]
fn a_file_that_cannot_be_used_is_rejected_with_its_cause() {
    for (text, expected) in [
        (String::new(), "found no matrix"),
        ("a,b,c\n0,7,8\n7,0,9\n8,9,0\n".to_owned(), "found no matrix"),
        (
            PLAIN.replace("\nParis", "\nPari"),
            "line 2: `Pari` is not one of",
        ),
        (PLAIN.replace('.', ","), "line 2: 4 values for 3 regions"),
        (
            PLAIN.replace("\nTokyo", "\n\nTokio"),
            "line 5: `Tokio` is not one of",
        ),
        (
            PLAIN.replace("260", ""),
            "between São Paulo and Tokyo is missing",
        ),
        (
            PLAIN.replacen("220", "22", 1),
            "Paris to Tokyo is 22 ms, but",
        ),
        (
            PLAIN.replace("220", "0.2s"),
            "line 2, Paris to Tokyo: `0.2s` is not",
        ),
        (PLAIN.replace("220", "-220"), "`-220` is not a number"),
        (PLAIN.replace("220", "NaN"), "`NaN` is not a number"),
        (PLAIN.replace("Tokyo", "paris"), "names `paris` twice"),
        (
            format!("{PLAIN}Paris,0,1,2\n"),
            "line 5: `Paris` has a row already",
        ),
        ("PK\u{3}\u{4}".to_owned(), "save the sheet as CSV"),
    ] {
        let error = parse(text.as_bytes()).expect_err(&text);
        assert!(error.contains(expected), "{error}");
    }
    let error = parse(b";a;S\xe3o\na;0;1\n").expect_err("it is Windows-1252");
    assert!(error.contains("save the file as UTF-8"), "{error}");
}
