//! The final Markdown report, which shows each result with its baseline and sample counts.

use std::fmt;

use crate::harness::measure::{Samples, Unit};

pub struct Report {
    rows: Vec<Row>,
    figures: Vec<Figure>,
    notes: Vec<String>,
    initial_load: String,
    loads: Vec<String>,
}

struct Row {
    label: String,
    ours: Samples,
    reference_name: String,
    reference: Samples,
}

/// A result that is compared with a target instead of a baseline.
struct Figure {
    label: String,
    samples: Samples,
    target: String,
}

impl Report {
    pub fn new() -> Report {
        Report {
            rows: Vec::new(),
            figures: Vec::new(),
            notes: Vec::new(),
            initial_load: load_average(),
            loads: Vec::new(),
        }
    }

    pub fn begin(&mut self) {
        self.initial_load = load_average();
    }

    pub fn end(&mut self) {
        self.loads.push(format!("{} → {}", self.initial_load, load_average()));
    }

    pub fn compare(&mut self, label: &str, ours: &Samples, reference_name: &str, reference: &Samples) {
        eprintln!(
            "   {label}: {} against {} of {reference_name}",
            format_value(ours.median(), ours.unit()),
            format_value(reference.median(), reference.unit())
        );
        self.rows.push(Row {
            label: label.to_owned(),
            ours: ours.clone(),
            reference_name: reference_name.to_owned(),
            reference: reference.clone(),
        });
    }

    pub fn figure(&mut self, label: &str, samples: &Samples, target: &str) {
        let (median, p99) =
            (format_value(samples.median(), samples.unit()), format_value(samples.p99(), samples.unit()));
        eprintln!("   {label}: median {median}, p99 {p99}, {} samples; target {target}", samples.len());
        let (label, target) = (label.to_owned(), target.to_owned());
        self.figures.push(Figure { label, samples: samples.clone(), target });
    }

    /// Adds a note on methodology.
    pub fn note(&mut self, text: impl Into<String>) {
        self.notes.push(text.into());
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.rows.is_empty() {
            writeln!(
                f,
                "| measurement | Atoll: median | p99 | n | reference | median | p99 | n | Atoll ÷ reference |"
            )?;
            writeln!(f, "|---|---|---|---|---|---|---|---|---|")?;
        }
        for Row { label, ours, reference_name, reference } in &self.rows {
            let (ours_cells, reference_cells) = (cells(ours), cells(reference));
            let ratio = ours.ratio_to(reference);
            writeln!(f, "| {label} | {ours_cells} | {reference_name} | {reference_cells} | {ratio:.2} |")?;
        }
        if !self.figures.is_empty() {
            writeln!(f, "\n| measurement | median | p99 | n | target |\n|---|---|---|---|---|")?;
        }
        for Figure { label, samples, target } in &self.figures {
            writeln!(f, "| {label} | {} | {target} |", cells(samples))?;
        }
        writeln!(f)?;
        for note in &self.notes {
            writeln!(f, "- {note}")?;
        }
        let cores = std::thread::available_parallelism().map_or(0, usize::from);
        writeln!(f, "- Machine: {cores} cores, {}.", cpu_model())?;
        writeln!(
            f,
            "- Load averages (1, 5, 15 minutes) before and after each benchmark: {}.",
            self.loads.join("; ")
        )
    }
}

fn cells(samples: &Samples) -> String {
    let p99 = match samples.unit() {
        Unit::Milliseconds | Unit::Mebibytes if samples.len() > 1 => {
            format_value(samples.p99(), samples.unit())
        }
        // A percentile is meaningless for a single sample, or for rates, which come from only a few time
        // slices.
        _ => "–".to_owned(),
    };
    format!("{} | {p99} | {}", format_value(samples.median(), samples.unit()), samples.len())
}

fn format_value(value: f64, unit: Unit) -> String {
    match unit {
        Unit::Milliseconds if value < 10.0 => format!("{value:.2} ms"),
        Unit::Milliseconds => format!("{value:.1} ms"),
        Unit::PerSecond => format!("{value:.0}/s"),
        Unit::Mebibytes => format!("{value:.2} MiB"),
        Unit::Kibibytes => format!("{value:.1} KiB"),
        Unit::Microseconds => format!("{value:.1} µs"),
    }
}

pub fn load_average() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').take(3).collect::<Vec<_>>().join(" ")
}

fn cpu_model() -> String {
    let text = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = text.lines().find_map(|line| line.strip_prefix("model name")?.split_once(':'));
    model.map_or_else(|| "unknown CPU".to_owned(), |(_, model)| model.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn row_shows_result_baseline_and_ratio() {
        let mut report = Report::new();
        let side = |ms| Samples::from_latencies([Duration::from_millis(ms)]).unwrap();

        report.compare("create", &side(50), "docker", &side(100));

        let table = report.to_string();
        assert!(table.contains("| create | 50.0 ms | – | 1 | docker | 100.0 ms | – | 1 | 0.50 |"), "{table}");
    }

    #[test]
    fn figure_shows_result_and_target() {
        let mut report = Report::new();

        report.figure("memory", &Samples::from_mebibytes(vec![2.5]).unwrap(), "≤ 5 MB");

        let table = report.to_string();
        assert!(table.contains("\n| memory | 2.50 MiB | – | 1 | ≤ 5 MB |\n"), "{table}");
    }

    #[test]
    fn rates_have_no_percentile() {
        assert_eq!(cells(&Samples::from_rates(vec![1200.4]).unwrap()), "1200/s | – | 1");
    }
}
