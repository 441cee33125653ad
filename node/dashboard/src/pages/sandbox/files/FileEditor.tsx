// Loads, edits and saves one file.

import { Button, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { FileX } from 'lucide-react'
import { type ReactNode, Suspense, lazy, useRef, useState } from 'react'

import { ApiError } from '../../../api/client'
import { ConfirmButton, errorMessage, useAction } from '../../../components/feedback'
import { EmptyState, Loading } from '../../../components/layout'
import { formatRelativeTime } from '../../../components/values'
import { formatBytes } from '../../../format'
import { getDraft, setDraft, useHasDraft } from './drafts'
import classes from './Files.module.css'
import type { FileEntry, Filesystem } from './filesystem'
import { type TextFile, decodeText, encodeText } from './text'

const Editor = lazy(() => import('../../../code/Editor'))

const EDITABLE_BYTES_MAX = 2 * 1024 * 1024

/** `file` is `null` if the entry is not editable. */
async function loadFile(fs: Filesystem, path: string): Promise<{ entry: FileEntry; file: TextFile | null }> {
  const entry = await fs.stat(path)
  const isReadable = entry.mode.startsWith('-') && entry.size <= EDITABLE_BYTES_MAX
  return { entry, file: isReadable ? decodeText(await fs.read(path)) : null }
}

async function hasChangedOnDisk(fs: Filesystem, path: string, base: TextFile): Promise<boolean> {
  try {
    return (await loadFile(fs, path)).file?.text !== base.text
  } catch (error) {
    if (error instanceof ApiError && error.status === 404) return true
    throw error
  }
}

export function FileEditor({ fs, path }: { fs: Filesystem; path: string }): ReactNode {
  const { data, error, dataUpdatedAt, refetch } = useQuery({
    queryKey: ['file-content', fs.sandboxId, path],
    queryFn: () => loadFile(fs, path),
    // A background refetch would reset the cursor and the undo history.
    staleTime: Infinity,
    refetchInterval: false,
    gcTime: 0,
  })
  if (error) return <EmptyState Icon={FileX}>{errorMessage(error)}</EmptyState>
  if (!data) return <Loading />
  if (data.file) return <LoadedFileEditor key={dataUpdatedAt} fs={fs} initialEntry={data.entry} file={data.file} onReload={() => void refetch()} />
  return (
    <EmptyState Icon={FileX}>
      The editor opens UTF-8 text up to {formatBytes(EDITABLE_BYTES_MAX)}. Download this file ({formatBytes(data.entry.size)}) to view it.
    </EmptyState>
  )
}

function LoadedFileEditor({ fs, initialEntry, file, onReload }: { fs: Filesystem; initialEntry: FileEntry; file: TextFile; onReload: () => void }): ReactNode {
  const [{ path, size, mode, modifiedAt }, setEntry] = useState(initialEntry)
  const initialDraft = getDraft(fs.sandboxId, path) ?? { base: file, text: file.text }
  const draftRef = useRef(initialDraft)
  const isDirty = useHasDraft(fs.sandboxId, path)
  const updateDraft = (patch: Partial<typeof initialDraft>): void => {
    draftRef.current = { ...draftRef.current, ...patch }
    setDraft(fs.sandboxId, path, draftRef.current)
  }
  const save = useAction(async () => {
    const { base, text } = draftRef.current
    if ((await hasChangedOnDisk(fs, path, base)) && !window.confirm(`${path} has changed since you opened it. Overwrite it?`)) return
    await fs.write(path, new Blob([encodeText({ ...base, text })]))
    updateDraft({ base: { ...base, text } })
    setEntry(await fs.stat(path))
  })
  const discard = (): void => {
    setDraft(fs.sandboxId, path, undefined)
    onReload()
  }
  return (
    <>
      <div className={classes.content}>
        <Suspense fallback={<Loading />}>
          <Editor fileName={path} initialText={initialDraft.text} onChange={(text) => updateDraft({ text })} onSave={() => isDirty && !save.isPending && save.mutate()} />
        </Suspense>
      </div>
      <div className={classes.footer}>
        <Text size="xs" c="dimmed" truncate flex={1}>
          {[formatBytes(size), mode, file.lineEnding, `modified ${formatRelativeTime(modifiedAt)}`, 'Esc, then Tab leaves the editor'].join(' · ')}
        </Text>
        {isDirty ? <ConfirmButton label="Discard" message={`This discards your unsaved changes to ${path}.`} onConfirm={discard} /> : null}
        <Button size="compact-sm" disabled={!isDirty} loading={save.isPending} onClick={() => save.mutate()}>
          Save
        </Button>
      </div>
    </>
  )
}
