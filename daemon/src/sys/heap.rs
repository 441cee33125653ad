//! Returns heap memory to the kernel. The allocator retains small freed buffers, which would keep counting
//! against an idle sandbox.
#![allow(unsafe_code)]

use nix::libc;

/// Frees the buffers, and releases their pages.
pub fn release(buffers: impl Iterator<Item = Vec<u8>>) {
    for mut buffer in buffers {
        disable_huge_pages(&mut buffer);
    }
    // SAFETY: `malloc_trim` takes an integer and only releases unallocated memory.
    unsafe { libc::malloc_trim(0) };
}

/// With transparent huge pages, the kernel repopulates every 2 MiB range that still has one resident page.
/// `PR_SET_THP_DISABLE` would prevent that too, but the sandbox's programs would inherit it.
fn disable_huge_pages(buffer: &mut [u8]) {
    let offset = buffer.as_ptr().addr() % rustix::param::page_size();
    let first_page = buffer.as_mut_ptr().wrapping_sub(offset);
    // SAFETY: this advice does not change the contents of memory. It fails on a kernel without huge pages,
    // which does not need it.
    unsafe { libc::madvise(first_page.cast(), offset + buffer.len(), libc::MADV_NOHUGEPAGE) };
}
