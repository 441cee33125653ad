// Unsaved edits. They outlive the editor, so that navigating away or an auto-stop does not lose them.

import { useSyncExternalStore } from 'react'

import type { TextFile } from './text'

interface Draft {
  /** The file as it was last read or saved. */
  base: TextFile
  text: string
}

const drafts = new Map<string, Draft>()
const listeners = new Set<() => void>()

window.addEventListener('beforeunload', (event) => {
  if (drafts.size) event.preventDefault()
})

function subscribe(listener: () => void): () => void {
  listeners.add(listener)
  return () => listeners.delete(listener)
}

export const getDraft = (sandboxId: string, path: string): Draft | undefined => drafts.get(sandboxId + path)

export function setDraft(sandboxId: string, path: string, draft: Draft | undefined): void {
  if (draft && draft.text !== draft.base.text) drafts.set(sandboxId + path, draft)
  else drafts.delete(sandboxId + path)
  for (const listener of listeners) listener()
}

/** Moves the drafts at and below `from` after a rename. Without `to`, it discards them. */
export function moveDrafts(sandboxId: string, from: string, to?: string): void {
  const prefix = sandboxId + from
  for (const [key, draft] of [...drafts].filter(([key]) => `${key}/`.startsWith(`${prefix}/`))) {
    const suffix = key.slice(prefix.length)
    setDraft(sandboxId, from + suffix, undefined)
    if (to) setDraft(sandboxId, to + suffix, draft)
  }
}

/** Discards the drafts at and below `path`, or all drafts of the sandbox. */
export const discardDrafts = (sandboxId: string, path = ''): void => moveDrafts(sandboxId, path)

export function useHasDraft(sandboxId: string, path: string): boolean {
  return useSyncExternalStore(subscribe, () => drafts.has(sandboxId + path))
}
