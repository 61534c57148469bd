//! The report as one HTML page, without scripts, fonts or pictures from elsewhere.

use super::{
    chart::Style,
    drawing::Drawings,
    group::{Group, brackets, groups},
    json::{Environment, FaultReport, Latency, Report, Run, Stages},
    missing::figure,
    number::{decimals, grouped, micros},
    search::{Found, found},
    summary,
    table::{called, concerned, load, place_of, setting},
};
use consensus_core::sorted::SortedSet;
use maud::{DOCTYPE, Markup, PreEscaped, html};

const STYLE: &str = "
:root { color-scheme: light dark; --ink: #1c1f23; --paper: #fff; --faint: #667; --line: #d5d8dd; --bad: #b3261e; --warn: #8a5a00 }
@media (prefers-color-scheme: dark) { :root { --ink: #e4e6ea; --paper: #15181c; --faint: #99a; --line: #363b43; --bad: #ff8a80; --warn: #e8b64c } }
body { font: 15px/1.5 system-ui, sans-serif; color: var(--ink); background: var(--paper); max-width: 84rem; margin: 2rem auto; padding: 0 1rem }
caption { text-align: left; color: var(--faint); padding: .25rem 0 } .wide:focus-visible { outline: 2px solid var(--faint) } summary { cursor: pointer }
h1 { font-size: 1.5rem } h2 { font-size: 1.15rem; margin-top: 2rem }
code, pre { font-family: ui-monospace, monospace; font-size: .9em } pre { overflow-x: auto; padding: .6rem; border: 1px solid var(--line) }
.wide { overflow-x: auto } table { border-collapse: collapse; font-variant-numeric: tabular-nums }
th, td { text-align: right; padding: .25rem .5rem; border-bottom: 1px solid var(--line); white-space: nowrap }
th:first-child, td.text, th.text { text-align: left } thead th, th[scope=row] { font-weight: 600 } thead th { color: var(--faint) }
tr.invalid td { color: var(--faint) } .bad { color: var(--bad) } .warn { color: var(--warn) } .faint { color: var(--faint) }
svg { width: 100%; height: auto; max-width: 60rem } svg text { fill: var(--ink) }
@media print { body { max-width: none; margin: 0; font-size: 11px } .wide { overflow: visible } th, td { padding: .15rem .35rem } h2 { break-after: avoid } section, table { break-inside: avoid } }
.key { display: flex; flex-wrap: wrap; gap: .3rem 1.2rem } .key i { display: inline-block; width: 3em; height: .25em; print-color-adjust: exact; margin-right: .4em; vertical-align: middle }
.few td { white-space: normal }
";

/// The page.
#[must_use]
#[inline]
pub fn page(report: &Report) -> String {
    let groups = groups(report);
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { "Cluster report" }
                style { (PreEscaped(STYLE)) }
            }
            body { main {
                h1 { "Cluster report" }
                pre tabindex="0" { code { (report.command) } }
                (comparison(&groups))
                (verdicts(&groups))
                (searches(&found(report)))
                (omissions(&groups))
                (drawings(&groups))
                (costs(&groups))
                (floors(&groups))
                (faults(&groups))
                (environment(&report.environment))
            } }
        }
    };
    page.into_string()
}

/// The load, where it is the same for all groups.
fn shared<'a>(groups: &'a [Group<'a>]) -> Option<String> {
    let mut loads = groups.iter().map(|group| load(group.first()));
    let first = loads.next()?;
    loads.all(|load| load == first).then_some(first)
}

/// What distinguishes one row from another: the whole setting, or only what is not stated once for all rows.
pub(super) fn named(groups: &[Group<'_>], run: &Run) -> String {
    if shared(groups).is_some() {
        place_of(run)
    } else {
        setting(run)
    }
}

/// A table that scrolls by itself when it is too wide, with the keyboard too.
fn wide(name: &str, heads: &[&str], rows: &Markup) -> Markup {
    let heads = html! { @for (at, head) in heads.iter().enumerate() {
        th.text[at < 2] scope="col" { (head) }
    } };
    scrolling(name, &html! { thead { tr { (heads) } } tbody { (rows) } })
}

fn scrolling(name: &str, table: &Markup) -> Markup {
    html! { div.wide tabindex="0" role="region" aria-label=(name) { table { (table) } } }
}

fn comparison(groups: &[Group<'_>]) -> Markup {
    let heads = [
        "algorithm",
        "setting",
        "rank",
        "operations/s",
        "p50",
        "p90",
        "p99",
        "p99.9",
        "max",
        "service p50",
        "failed",
        "aborted",
        "timed out",
    ];
    let rows = html! { @for group in groups { (comparison_row(groups, group)) } };
    html! {
        h2 { "Comparison" }
        @if let Some(load) = shared(groups) { p { "All under the same load: " (load) "." } }
        (wide("Comparison", &heads, &rows))
        p.faint {
            "Response time counts from the intended start of an operation; service time from when it was "
            "sent. "
            @if let Some(brackets) = brackets(groups) {
                "Of repetitions the median, and in brackets " (brackets) ". "
            }
            "Ranks are by operations/s, in an open loop by p99, or by operations not done where these are more "
            "than 2 %. Algorithms share a rank when their difference may be chance. Baselines and invalid runs "
            "are not ranked."
        }
    }
}

fn comparison_row(groups: &[Group<'_>], group: &Group<'_>) -> Markup {
    let run = group.first();
    let time = |of: fn(&Latency) -> u64| micros(group.response(of));
    html! {
        tr.invalid[!group.is_valid()] {
            th.text scope="row" { (run.title()) } td.text { (named(groups, run)) }
            td {
                @match group.place() {
                    Some(place) => { (place) }
                    None if run.is_baseline() && group.is_valid() => { "baseline" }
                    None if group.is_valid() && group.is_safe() => { "of search" }
                    None => { span.bad { "invalid" } }
                }
            }
            @if group.is_safe() {
                td { (group.throughput()) }
                td { (time(|l| l.p50)) } td { (time(|l| l.p90)) } td { (time(|l| l.p99)) }
                td { (time(|l| l.p999)) } td { (time(|l| l.max)) }
                td { (micros(group.service(|l| l.p50))) }
                td { (group.count(|run| run.failed).to_string()) }
                td { (group.count(|run| run.aborted).to_string()) }
                td { (group.count(|run| run.timeouts).to_string()) }
            } @else {
                td.text colspan="10" { "no figures: a safety property was broken" }
            }
        }
    }
}

fn verdicts(groups: &[Group<'_>]) -> Markup {
    let runs = || groups.iter().flat_map(|group| &group.runs);
    // A reason that applies to many runs is shown once.
    let mut said: SortedSet<(bool, &str)> = SortedSet::new();
    for run in runs() {
        for reason in run.reasons() {
            said.insert((run.verdict.valid, reason.as_str()));
        }
    }
    html! {
        h2 { "Verdicts" }
        ul {
            @for (valid, reason) in &said {
                li class=(if *valid { "warn" } else { "bad" }) {
                    (concerned(groups, *valid, reason).join(", ")) ": " (reason)
                }
            }
            @for run in runs() { @if let Some(check) = &run.check {
                li class=[(!check.ok).then_some("bad")] {
                    (called(groups, run)) ", repetition " (run.repetition) ": " (check.kind) " check of "
                    (grouped(check.operations as f64)) " operations: "
                    @if check.ok { "holds" } @else if check.is_broken() { "broken: " } (check.detail)
                }
            } }
            @if runs().all(|run| run.reasons().next().is_none()) { li { "Every run is valid." } }
        }
    }
}

/// The entries of a drawing.
fn key(entries: &[(Style, String)]) -> Markup {
    html! {
        p.key { @for (style, name) in entries {
            span { i style={ "background: " (style.css()) } {} (name) }
        } }
    }
}

fn drawing(svg: Option<&str>) -> Markup {
    html! {
        @match svg {
            Some(svg) => (PreEscaped(svg)),
            None => p { "No operation was recorded." },
        }
    }
}

#[inline]
fn drawings(groups: &[Group<'_>]) -> Markup {
    let drawings = Drawings::of(groups);
    let source = html! {
        p.faint { "Drawn from the first repetition of each; the table has the medians of all." }
    };
    html! {
        section {
            h2 { "Response time over throughput" }
            (key(&drawings.curves))
            (drawing(drawings.load.as_deref()))
            p.faint {
                "Dots are medians, lines reach up to the 99th percentile. Further down and to the right is better."
                @if drawings.leaves_baselines_out { " The figures of the baselines are in the table." }
            }
        }
        section {
            h2 { "Response time by percentile" }
            @if drawings.runs != drawings.curves { (key(&drawings.runs)) }
            (drawing(drawings.latency.as_deref()))
            (source)
        }
        section {
            h2 { "Operations a second over time" }
            (drawing(drawings.throughput.as_deref()))
            (source)
        }
    }
}

fn stage(group: &Group<'_>, of: fn(&Stages) -> f64) -> String {
    micros(group.median(|run| figure(&run.stages_us, of)))
}

fn costs(groups: &[Group<'_>]) -> Markup {
    let heads = [
        "algorithm",
        "setting",
        "messages",
        "bytes",
        "syncs",
        "CPU",
        "CPU when idle",
        "queue",
        "sync",
        "network",
        "apply",
        "largest node",
    ];
    let rows = html! {
        @for group in groups.iter().filter(|group| group.is_safe()) {
            @let run = group.first();
            tr.invalid[!group.is_valid()] {
                th.text scope="row" { (run.title()) } td.text { (named(groups, run)) }
                td { (decimals(group.cost(|cost| cost.messages), 2)) }
                td { (grouped(group.cost(|cost| cost.bytes))) }
                td { (decimals(group.cost(|cost| cost.syncs), 3)) }
                td { (micros(group.cost(|cost| cost.cpu_us))) }
                td { (group.idle().unwrap_or_else(|| "–".to_owned())) }
                td { (stage(group, |stages| stages.queue)) }
                td { (stage(group, |stages| stages.sync)) }
                td { (stage(group, |stages| stages.network)) }
                td { (stage(group, |stages| stages.apply)) }
                td { (grouped(group.median(|run| figure(&run.rss_bytes_max, |bytes| *bytes as f64)) / 1_048_576.0)) " MiB" }
            }
        }
    };
    html! {
        h2 { "Cost of one operation, all nodes together" }
        (wide("Cost of one operation", &heads, &rows))
        p.faint {
            "Queue, sync, network and apply are mean times at the node that answered most. Sync is one write to its disk, "
            "and network the rest of an operation's time. It is unknown where a quorum of the others was faster than "
            "that disk."
        }
    }
}

/// The minimum of one client's commit, where that was measured.
fn floors(groups: &[Group<'_>]) -> Markup {
    let runs = groups.iter().flat_map(|group| &group.runs);
    let rows: Vec<_> = runs
        .filter_map(|run| Some((*run, run.floor.as_ref()?)))
        .collect();
    if rows.is_empty() {
        return html! {};
    }
    html! {
        h2 { "One commit beside its floor" }
        ul { @for (run, floor) in rows { li { (called(groups, run)) ": " (floor.to_string()) } } }
    }
}

fn faults(groups: &[Group<'_>]) -> Markup {
    let runs = || groups.iter().flat_map(|group| &group.runs);
    let untold = |run: &Run| {
        let told = |fault| run.is_safe() && summary::recovery(fault).is_some();
        !run.faults.iter().all(told)
    };
    if runs().all(|run| run.faults.is_empty()) {
        return html! {};
    }
    html! {
        h2 { "Faults" }
        (recoveries(groups))
        @if runs().any(|run| untold(run)) { (scrolling("Outages", &html! {
            thead { tr {
                th scope="col" { "algorithm" } th scope="col" { "repetition" }
                th.text scope="col" { "faults" } th scope="col" { "outage" }
            } }
            @for run in runs().filter(|run| untold(run)) {
                tr {
                    th.text scope="row" { (called(groups, run)) } td { (run.repetition) }
                    td.text { @for fault in &run.faults { (summary::struck(fault)) br; } }
                    td { @for fault in &run.faults { (outage(run, fault)) br; } }
                }
            }
        })) }
    }
}

/// The outage after one fault of one run.
fn outage(run: &Run, fault: &FaultReport) -> String {
    let ms = match run.has_figures() && run.is_safe() {
        true => fault.away_ms(),
        false => f64::NAN,
    };
    summary::outage(run, fault, ms)
}

/// The parts of an outage, where the nodes reported them.
fn recoveries(groups: &[Group<'_>]) -> Markup {
    let runs = groups.iter().flat_map(|group| &group.runs);
    let runs = runs.filter(|run| run.is_safe());
    let told: Vec<_> = runs
        .flat_map(|run| run.faults.iter().map(move |fault| (*run, fault)))
        .filter_map(|(run, fault)| Some((run, fault, summary::recovery(fault)?)))
        .collect();
    let heads = [
        "algorithm",
        "fault",
        "outage",
        "detect",
        "elect",
        "first commit",
        "catch-up",
        "known to",
    ];
    let ms = |ms: Option<f64>| ms.map_or_else(|| "–".to_owned(), |ms| format!("{ms:.0} ms"));
    let rows = html! { @for (run, fault, parts) in &told {
        tr {
            th.text scope="row" { (called(groups, run)) } td.text { (summary::struck(fault)) }
            td { (outage(run, fault)) }
            @for (_, part) in parts { td { (ms(*part)) } }
            td { (ms(fault.recovery.map(|recovery| recovery.resolution_ms))) }
        }
    } };
    html! {
        @if !told.is_empty() {
            (wide("How service came back", &heads, &rows))
            p.faint {
                "As the nodes said when they were asked again and again: until a survivor no longer followed whom "
                "it had followed, until one led, until an operation begun after the fault was done; the three are the "
                "outage. Catch-up counts from the return of whoever was struck."
            }
        }
    }
}

/// Results of the searches, the highest rate first.
fn searches(found: &[Found<'_>]) -> Markup {
    let Some(first) = found.first() else {
        return html! {};
    };
    let heads = ["algorithm", "tried", "operations/s", "share", "p50", "p99"];
    let rows = html! { @for found in found {
        tr {
            th.text scope="row" { (found.algorithm) }
            td.text { (found.searches.iter().map(|search| search.steps.len()).sum::<usize>()) " rates" }
            td { (found.rate_text()) }
            td { @for share in &found.shares { (share.percent) " %" br; } }
            td { @for share in &found.shares { (micros(share.p50)) br; } }
            td { @for share in &found.shares { (micros(share.p99)) br; } }
        }
    } };
    let steps = found.iter().flat_map(|found| &found.searches);
    html! {
        h2 { "Highest rate with the 99th percentile within " (micros(first.bound_us as f64)) }
        (wide("Highest rate", &heads, &rows))
        ul { @for found in found { @if let Some(ending) = found.ending() {
            li { (found.algorithm) ": " (ending) }
        } } }
        details {
            summary { "Every rate that was tried" }
            ul { @for search in steps { @for step in &search.steps {
                li {
                    (search.algorithm) ", " (grouped(step.rate)) " /s: p99 " (micros(figure(&step.p99_us, |us| *us as f64)))
                    @if step.held { ", held" }
                    @else if step.is_measured() { ", did not hold: " (step.why) }
                    @else { ", not measured: " (step.why) }
                }
            } } }
        }
    }
}

/// Response and service time of open loops side by side.
fn omissions(groups: &[Group<'_>]) -> Markup {
    let safe = groups.iter().filter(|group| group.is_safe());
    let rows: Vec<_> = safe
        .filter_map(|group| Some((group, summary::gaps(group)?, summary::omission(group)?)))
        .collect();
    if rows.is_empty() {
        return html! {};
    }
    let heads = ["algorithm", "counted from", "p50", "p90", "p99", "p99.9"];
    let body = html! { @for (group, gaps, _) in &rows {
        tr {
            th.text scope="row" rowspan="2" { (group.first().title()) } td.text { "the intended start" }
            @for gap in gaps { td { (micros(gap.response_us)) } }
        }
        tr { td.text { "the sending" } @for gap in gaps { td { (micros(gap.service_us)) } } }
    } };
    html! {
        h2 { "What a closed loop would not have seen" }
        (wide("Response and service time", &heads, &body))
        ul { @for (group, _, widest) in &rows { li { (group.first().title()) ": " (widest.sentence()) "." } } }
        p.faint {
            "While service is away a closed loop asks nothing, so what it would have asked is missing from its "
            "figures: coordinated omission. An open loop goes on, and every operation waits from the moment at "
            "which it was meant to start."
        }
    }
}

fn environment(environment: &Environment) -> Markup {
    let Environment {
        git,
        rustc,
        cpu,
        cores,
        kernel,
        oversubscribed,
    } = environment;
    html! {
        h2 { "Environment" }
        table.few {
            tr { th scope="row" { "commit" } td.text { code { (git) } } }
            tr { th scope="row" { "compiler" } td.text { (rustc) } }
            tr { th scope="row" { "processor" } td.text { (cpu) ", " (cores) " cores" } }
            tr { th scope="row" { "kernel" } td.text { (kernel) } }
            tr { th scope="row" { "oversubscribed" } td.text { @if *oversubscribed { "yes" } @else { "no" } } }
        }
    }
}
