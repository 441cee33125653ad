// Loads, edits and saves one file.

import { Button, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { FileX } from 'lucide-react'
import { type ReactNode, Suspense, lazy, useRef, useState } from 'react'

import { ApiError } from '../../../api/client'
import { Confirm, errorMessage, useAction } from '../../../components/feedback'
import { EmptyState, Loading } from '../../../components/layout'
import { ago } from '../../../components/values'
import { bytes } from '../../../format'
import { getDraft, setDraft, useHasDraft } from './drafts'
import classes from './Files.module.css'
import type { Entry, Filesystem } from './filesystem'
import { type TextFile, decodeText, encodeText } from './text'

const Editor = lazy(() => import('../../../code/Editor'))

const EDITABLE_BYTES_MAX = 2 * 1024 * 1024

/** `file` is `null` if the entry is not editable. */
async function load(fs: Filesystem, path: string): Promise<{ entry: Entry; file: TextFile | null }> {
  const entry = await fs.stat(path)
  const isReadable = entry.mode.startsWith('-') && entry.size <= EDITABLE_BYTES_MAX
  return { entry, file: isReadable ? decodeText(await fs.read(path)) : null }
}

async function hasChanged(fs: Filesystem, path: string, base: TextFile): Promise<boolean> {
  try {
    return (await load(fs, path)).file?.text !== base.text
  } catch (error) {
    if (error instanceof ApiError && error.status === 404) return true
    throw error
  }
}

export function FileEditor({ fs, path }: { fs: Filesystem; path: string }): ReactNode {
  const { data, error, dataUpdatedAt, refetch } = useQuery({
    queryKey: ['file-content', fs.sandboxId, path],
    queryFn: () => load(fs, path),
    // A background refetch would reset the cursor and the undo history.
    staleTime: Infinity,
    refetchInterval: false,
    gcTime: 0,
  })
  if (error) return <EmptyState Icon={FileX}>{errorMessage(error)}</EmptyState>
  if (!data) return <Loading />
  if (data.file) return <Document key={dataUpdatedAt} fs={fs} loaded={data.entry} file={data.file} onReload={() => void refetch()} />
  return (
    <EmptyState Icon={FileX}>
      The editor opens UTF-8 text up to {bytes(EDITABLE_BYTES_MAX)}. Download this file ({bytes(data.entry.size)}) to view it.
    </EmptyState>
  )
}

function Document({ fs, loaded, file, onReload }: { fs: Filesystem; loaded: Entry; file: TextFile; onReload: () => void }): ReactNode {
  const [{ path, size, mode, modifiedAt }, setEntry] = useState(loaded)
  const initial = getDraft(fs.sandboxId, path) ?? { base: file, text: file.text }
  const draft = useRef(initial)
  const isDirty = useHasDraft(fs.sandboxId, path)
  const update = (change: Partial<typeof initial>): void => {
    draft.current = { ...draft.current, ...change }
    setDraft(fs.sandboxId, path, draft.current)
  }
  const save = useAction(async () => {
    const { base, text } = draft.current
    if ((await hasChanged(fs, path, base)) && !window.confirm(`${path} has changed since you opened it. Overwrite it?`)) return
    await fs.write(path, new Blob([encodeText({ ...base, text })]))
    update({ base: { ...base, text } })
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
          <Editor fileName={path} initialText={initial.text} onChange={(text) => update({ text })} onSave={() => isDirty && !save.isPending && save.mutate()} />
        </Suspense>
      </div>
      <div className={classes.footer}>
        <Text size="xs" c="dimmed" truncate flex={1}>
          {[bytes(size), mode, file.lineEnding, `modified ${ago(modifiedAt)}`, 'Esc, then Tab leaves the editor'].join(' · ')}
        </Text>
        {isDirty ? <Confirm label="Discard" question={`This discards your unsaved changes to ${path}.`} onConfirm={discard} /> : null}
        <Button size="compact-sm" disabled={!isDirty} loading={save.isPending} onClick={() => save.mutate()}>
          Save
        </Button>
      </div>
    </>
  )
}
