//! Compiles filter rules into a compact BPF program. The kernel verifies and compiles the program on every
//! sandbox start, and seccompiler alone emits five instructions for each of about 300 system calls. This
//! module matches unconditional calls by number ranges instead.

use std::collections::BTreeMap;
use std::io;

use libc::{BPF_ABS, BPF_JGE, BPF_JGT, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W};
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter, SeccompRule, sock_filter};

/// Rules by system call number. An empty list matches any arguments.
pub type Rules = BTreeMap<i64, Vec<SeccompRule>>;

/// Length of seccompiler's prologue, which kills a process that uses another architecture's system calls.
const ARCHITECTURE_CHECK: usize = 3;
/// Offset of `nr` in `struct seccomp_data`.
const NUMBER_OFFSET: u32 = 0;

pub fn compile(rules: Rules, otherwise: SeccompAction, matching: SeccompAction) -> io::Result<BpfProgram> {
    let (unconditional, conditional): (Rules, Rules) =
        rules.into_iter().partition(|(_, rules)| rules.is_empty());
    let rest = compile_unoptimized(conditional, otherwise, matching.clone())?;
    let mut program = rest[..ARCHITECTURE_CHECK].to_vec();
    program.push(instruction(BPF_LD | BPF_W | BPF_ABS, NUMBER_OFFSET, 0, 0));
    let numbers: Vec<u32> =
        unconditional.into_keys().map(u32::try_from).collect::<Result<_, _>>().map_err(io::Error::other)?;
    for range in numbers.chunk_by(|number, next| number + 1 == *next) {
        program.extend([
            instruction(BPF_JMP | BPF_JGE | BPF_K, range[0], 0, 2),
            instruction(BPF_JMP | BPF_JGT | BPF_K, range[range.len() - 1], 1, 0),
            instruction(BPF_RET | BPF_K, matching.clone().into(), 0, 0),
        ]);
    }
    program.extend(rest);
    Ok(program)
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
    use libc::{BPF_ALU, BPF_AND, BPF_JA, BPF_JEQ, SECCOMP_RET_KILL_PROCESS};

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
