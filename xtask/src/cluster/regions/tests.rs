use super::{Regions, file};
use std::time::Duration;

const PAIRS: &str = "Paris,São Paulo,190.5\nParis,Tokyo,220\nSão Paulo,Tokyo,260\n";
const PLAIN_MATRIX: &str =
    ",Paris,São Paulo,Tokyo\nParis,0,190.5,220\nSão Paulo,190.5,0,260\nTokyo,220,260,0\n";

fn select(
    bytes: &[u8],
    nodes_at: Option<&str>,
    clients_at: Option<&str>,
) -> Result<(Regions, Vec<String>), String> {
    let table = file::parse(bytes)?.place_nodes(nodes_at, false)?;
    table.select_with_warnings(table.node_count_max(), clients_at)
}

fn parse(bytes: &[u8]) -> Result<Regions, String> {
    select(bytes, None, None).map(|(regions, _)| regions)
}

fn plain_regions() -> Regions {
    parse(PLAIN_MATRIX.as_bytes()).expect("it is valid")
}

#[test]
fn a_matrix_has_names_and_round_trips() {
    let regions = plain_regions();
    assert_eq!(regions.names(), ["Paris", "São Paulo", "Tokyo"]);
    assert_eq!(regions.round_trip(1, 0), Duration::from_micros(190_500));
    assert_eq!(regions.find("SÃO PAULO"), Some(1));
}

#[test]
fn common_file_formats_give_the_same_matrix() {
    let semicolon_matrix = PLAIN_MATRIX.replace(',', ";").replace('.', ",");
    let header = ",Paris,São Paulo,Tokyo\n";
    let forms = [
        format!("\u{feff}{}", semicolon_matrix.replace('\n', "\r\n")),
        format!("sep=;\n{semicolon_matrix}"),
        format!("Round trips, in ms;;;\n;;;\nfrom/to{semicolon_matrix};;;\nSource: ping, May\n"),
        PLAIN_MATRIX.replace(',', "\t"),
        PLAIN_MATRIX.replace("190.5", "\"190,5\""),
        PLAIN_MATRIX.replace("220", "220 ms").replace(',', " , "),
        PLAIN_MATRIX.replace('\n', ",,\n"),
        PLAIN_MATRIX.lines().map(|line| format!(",{line}\n")).collect(),
        PLAIN_MATRIX[1..].to_owned(),
        PLAIN_MATRIX.replacen('\n', "\n,(ms),(ms),(ms)\n", 1),
        format!("{header}Paris,-,190.5,220\nSão Paulo,,-,260\n"),
        format!("{header}Paris\nSão Paulo,190.5\ntokyo,220,260\n"),
        format!("{header}Paris,0,190.5,220\nSão Paulo,0,0,260\nTokyo,0,0,0\n"),
        format!("{header}Tokyo,221,260,0\nParis,0,190.5,219\n"),
        PAIRS.to_owned(),
        format!("from,to,RTT (ms)\n{PAIRS}Tokyo,Paris,220\nTokyo,Tokyo,-\n"),
        PAIRS.replace(',', ";").replace('.', ","),
        format!("from | to | ms\n--|--|--\n{}", PAIRS.replace(',', " | ")),
        format!(
            "{}| Author | Year |\n|-|-|\n| Us | 2026 |\n\n\
             | Source | Paris | São Paulo |\n|:--|--:|--:|\n| **São Paulo** | 190.5 | |\n\n## Asia\n\
             | | `Tokyo` |\n|---|---|\n| Paris | 220 |\n| São Paulo | 260 |\n| Tokyo | |\n",
            "Prose, with commas; and more.\n".repeat(30)
        ),
    ];
    for form in forms {
        assert_eq!(parse(form.as_bytes()), Ok(plain_regions()), "{form}");
    }
    let utf16 = format!("\u{feff}{}", PLAIN_MATRIX.replace(',', "\t"));
    let utf16: Vec<_> = utf16.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(parse(&utf16), Ok(plain_regions()));
}

#[test]
fn three_decimals_are_a_fraction_only_if_another_cell_shows_it() {
    let first_round_trip =
        |text: &str| parse(text.as_bytes()).map(|regions| regions.round_trip(0, 1));
    let error = first_round_trip(";a;b\na;0;1.234\n").expect_err("it may be 1234 ms");
    assert!(error.contains("`1.234` is ambiguous; write 1234"), "{error}");
    assert_eq!(first_round_trip(";a;b\na;0.4;1.234\n"), Ok(Duration::from_micros(1_234)));
    assert_eq!(first_round_trip(";a;b\na;0;70,125\n"), Ok(Duration::from_micros(70_125)));
    assert_eq!(first_round_trip(";a;b\na;0;1.234,5\n"), Ok(Duration::from_micros(1_234_500)));
}

#[test]
fn a_file_that_cannot_be_used_is_rejected_with_its_cause() {
    for (text, expected) in [
        (String::new(), "found no matrix"),
        ("a,b,c\n0,7,8\n7,0,9\n8,9,0\n".to_owned(), "found no matrix"),
        (PLAIN_MATRIX.replace("\nParis", "\nPari"), "line 2: `Pari` is not one of"),
        (PLAIN_MATRIX.replace('.', ","), "line 2: 4 values for 3 regions"),
        (PLAIN_MATRIX.replace("\nTokyo", "\n\nTokio"), "line 5: `Tokio` is not one of"),
        (PLAIN_MATRIX.replace("260", ""), "between São Paulo and Tokyo is missing"),
        (PLAIN_MATRIX.replacen("220", "22", 1), "Paris to Tokyo is 22 ms, but"),
        (PLAIN_MATRIX.replace("220", "0.2s"), "line 2, Paris to Tokyo: `0.2s` is not"),
        (PLAIN_MATRIX.replace("220", "-220"), "`-220` is not a number"),
        (PLAIN_MATRIX.replace("220", "NaN"), "`NaN` is not a number"),
        (PLAIN_MATRIX.replace("Tokyo", "paris"), "names `paris` twice"),
        (format!("{PLAIN_MATRIX}Paris,0,1,2\n"), "line 5: `Paris` has a row already"),
        (format!("a,b,rtt_us\n{PAIRS}"), "`rtt_us` is not in milliseconds"),
        (PAIRS.replace('\n', ",300\n"), "line 1: 4 cells instead of"),
        (format!("{PAIRS}Paris,Tokyo,300\n"), "`300` contradicts line 2"),
        ("PK\u{3}\u{4}".to_owned(), "save the sheet as CSV"),
    ] {
        let error = parse(text.as_bytes()).expect_err(&text);
        assert!(error.contains(expected), "{error}");
    }
    let error = parse(b";a;S\xe3o\na;0;1\n").expect_err("it is Windows-1252");
    assert!(error.contains("save the file as UTF-8"), "{error}");
}

#[test]
fn pairs_may_be_aligned_with_spaces() {
    let aligned = parse(b"# ping of 3 May\na  b  10 ms\n\na  c  20\nb  c  25ms\n");
    assert_eq!(
        aligned.expect("it is valid"),
        parse(b",a,b,c\na,,10,20\nb,,,25\n").expect("it is valid")
    );
}

#[test]
fn only_the_cells_of_selected_regions_must_be_valid() {
    let text = b"Source,North,East US 2,South,New\nNorth,2,20,30,timeout\nEast US 2,22,,40,\n\
                 Island,70,80,90,15\nSouth,30,40,,0\n";
    let (regions, warnings) =
        select(text, Some("eastus2, north,North"), Some("1,island")).expect("they are complete");
    assert_eq!(regions.names(), ["East US 2", "North", "North (node 3)", "Island"]);
    let round_trips_ms =
        [(0, 1), (1, 2), (3, 0), (2, 3)].map(|(a, b)| regions.round_trip(a, b).as_millis());
    assert_eq!((round_trips_ms, warnings.len()), ([21, 2, 80, 70], 0));

    let table = file::parse(text).and_then(|table| table.place_nodes(None, true));
    let (first_regions, _) =
        table.and_then(|table| table.select_with_warnings(3, None)).expect("they are complete");
    assert_eq!(first_regions.names(), ["North", "East US 2", "South"]);

    for (nodes_at, clients_at, expected) in [
        ("north,new", None, "`timeout` is not a number"),
        ("eastus2", Some("new"), "between New and East US 2 is missing"),
        ("nrth", None, "did you mean north?"),
        ("north", Some("iland"), "did you mean island?"),
    ] {
        let error = select(text, Some(nodes_at), clients_at).expect_err(nodes_at);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn zero_between_two_regions_is_an_error_or_a_warning() {
    let unmeasured_matrix = b"Source,America,Gulf,Europe\nAmerica,,0,90\nEurope,91,0,\n";
    for (nodes_at, clients_at) in [(None, None), (Some("america"), Some("gulf"))] {
        let error =
            select(unmeasured_matrix, nodes_at, clients_at).expect_err("Gulf has no location");
        assert!(error.contains("America and Gulf is 0 ms, but"), "{error}");
    }
    let (_, warnings) = select(b"a,b,0\na,c,90\nb,c,91\n", None, None).expect("it is consistent");
    assert!(
        matches!(&warnings[..], [only_warning] if only_warning.contains("a and b is 0 ms")),
        "{warnings:?}"
    );
}
