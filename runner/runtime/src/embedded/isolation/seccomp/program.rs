//! Compiles filter rules into a compact BPF program. On every sandbox start, the kernel compiles the program
//! and runs it once for each system call number to fill a cache. Seccompiler alone emits a linear search with
//! five instructions for each of about 300 calls, so this module puts a binary search over ranges in front.

use std::collections::BTreeMap;
use std::io;

use libc::{BPF_ABS, BPF_JGE, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W};
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter, SeccompRule, sock_filter};

/// Rules by system call number. An empty list matches any arguments.
pub type Rules = BTreeMap<i64, Vec<SeccompRule>>;

/// Length of seccompiler's prologue, which kills a process that uses another architecture's system calls.
const ARCHITECTURE_CHECK: usize = 3;
/// Offset of `nr` in `struct seccomp_data`.
const NUMBER_OFFSET: u32 = 0;

/// The result of the search. Its value is the offset of its code from the end of the search.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Mismatch = 0,
    Match = 1,
    CheckArguments = 2,
}

/// The system call numbers from `start` up to the start of the next range.
struct Range {
    start: u32,
    outcome: Outcome,
}

pub fn compile(
    mut rules: Rules,
    otherwise: SeccompAction,
    matching: SeccompAction,
) -> io::Result<BpfProgram> {
    let search = binary_search(&ranges(&rules)?, 0)?;
    rules.retain(|_, rules| !rules.is_empty());
    let argument_checks = compile_unoptimized(rules, otherwise.clone(), matching.clone())?;
    let mut program = argument_checks[..ARCHITECTURE_CHECK].to_vec();
    program.push(instruction(BPF_LD | BPF_W | BPF_ABS, NUMBER_OFFSET, 0, 0));
    program.extend(search);
    program.extend([otherwise, matching].map(|action| instruction(BPF_RET | BPF_K, action.into(), 0, 0)));
    program.extend(argument_checks);
    Ok(program)
}

/// Partitions all system call numbers into ranges with the same outcome.
fn ranges(rules: &Rules) -> io::Result<Vec<Range>> {
    let end = rules.keys().next_back().map_or(0, |last| last + 1);
    let outcome = |number: u32| match rules.get(&i64::from(number)) {
        None => Outcome::Mismatch,
        Some(rules) if rules.is_empty() => Outcome::Match,
        Some(_) => Outcome::CheckArguments,
    };
    let numbers = 0..=u32::try_from(end).map_err(io::Error::other)?;
    let mut ranges: Vec<Range> = numbers.map(|start| Range { start, outcome: outcome(start) }).collect();
    ranges.dedup_by_key(|range| range.outcome);
    Ok(ranges)
}

/// Emits a search tree in preorder. `following` counts the instructions between this subtree and the end of
/// the whole search.
fn binary_search(ranges: &[Range], following: usize) -> io::Result<BpfProgram> {
    if ranges.len() < 2 {
        return Ok(Vec::new());
    }
    let (low, high) = ranges.split_at(ranges.len() / 2);
    let high_code = binary_search(high, following)?;
    let low_code = binary_search(low, high_code.len() + following)?;
    let jump = |half: &[Range], subtree_offset: usize| {
        let offset = match half {
            [range] => low_code.len() + high_code.len() + following + range.outcome as usize,
            _ => subtree_offset,
        };
        u8::try_from(offset).map_err(|_| io::Error::other("the seccomp filter has too many ranges"))
    };
    let root =
        instruction(BPF_JMP | BPF_JGE | BPF_K, high[0].start, jump(high, low_code.len())?, jump(low, 0)?);
    Ok([vec![root], low_code, high_code].concat())
}

fn compile_unoptimized(
    rules: Rules,
    otherwise: SeccompAction,
    matching: SeccompAction,
) -> io::Result<BpfProgram> {
    let arch = std::env::consts::ARCH.try_into().map_err(io::Error::other)?;
    let filter = SeccompFilter::new(rules, otherwise, matching, arch).map_err(io::Error::other)?;
    filter.try_into().map_err(io::Error::other)
}

/// Builds a BPF instruction. A jump skips `jt` instructions if its condition is true, and `jf` otherwise.
fn instruction(code: u32, k: u32, jt: u8, jf: u8) -> sock_filter {
    sock_filter { code: code as u16, jt, jf, k }
}

#[cfg(test)]
mod tests {
    use libc::{BPF_ALU, BPF_AND, BPF_JA, BPF_JEQ, BPF_JGT, SECCOMP_RET_KILL_PROCESS};

    use super::super::{allowed, forbidden, listeners};
    use super::*;

    /// Interprets a BPF program. `data` holds the words of a `struct seccomp_data`.
    fn run(program: &[sock_filter], data: &[u32; 16]) -> u32 {
        let (mut next, mut value) = (0, 0);
        loop {
            let sock_filter { code, jt, jf, k } = program[next];
            let jump = |holds: bool| usize::from(if holds { jt } else { jf });
            next += 1;
            match u32::from(code) {
                code if code == BPF_LD | BPF_W | BPF_ABS => value = data[k as usize / 4],
                code if code == BPF_ALU | BPF_AND => value &= k,
                code if code == BPF_JMP | BPF_JA => next += k as usize,
                code if code == BPF_JMP | BPF_JEQ => next += jump(value == k),
                code if code == BPF_JMP | BPF_JGE => next += jump(value >= k),
                code if code == BPF_JMP | BPF_JGT => next += jump(value > k),
                BPF_RET => return k,
                code => panic!("instruction {code:#x}"),
            }
        }
    }

    #[test]
    fn optimized_program_matches_unoptimized() {
        const X32: u32 = 0x4000_0000;
        const I386: u32 = 0x4000_0003;
        for rules in [allowed(), forbidden(), listeners()] {
            let (rules, otherwise) = (rules.unwrap(), SeccompAction::Errno(1));
            let long = compile_unoptimized(rules.clone(), otherwise.clone(), SeccompAction::Allow).unwrap();
            let short = compile(rules, otherwise, SeccompAction::Allow).unwrap();
            let own_architecture = long[1].k;

            assert!(short.len() < 500, "{}", short.len());
            for number in (0..1024).chain(X32..X32 + 1024).chain([u32::MAX]) {
                for argument in [0, 1, 2, 8, 0x5412, 0x1000_0000, u32::MAX] {
                    let mut data = [argument; 16];
                    (data[0], data[1]) = (number, own_architecture);
                    assert_eq!(run(&short, &data), run(&long, &data), "call {number} with {argument}");
                    data[1] = I386;
                    assert_eq!(run(&short, &data), SECCOMP_RET_KILL_PROCESS);
                }
            }
        }
    }
}
