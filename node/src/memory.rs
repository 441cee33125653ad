//! Returns the pages of the executable that only startup needs to the host.
#![allow(unsafe_code)]

/// Unmaps the program's code and constants, so that the host may drop what only the start has read: the embedded daemon, the command line's
/// parser, what makes the OpenAPI documents. What is used again is mapped again, from the page cache.
pub fn unmap_program() {
    // The linker's. All that is ever written, relocations included, lies behind the second.
    unsafe extern "C" {
        static __executable_start: u8;
        static etext: u8;
    }
    let (start, page) = (&raw const __executable_start, rustix::param::page_size());
    let bytes = ((&raw const etext).addr() - start.addr()) / page * page;
    // SAFETY: whole pages that are the same as in the program's file.
    unsafe { libc::madvise(start.cast_mut().cast(), bytes, libc::MADV_DONTNEED) };
}
