// A file tree beside an editor.

import { FileButton, Text, TextInput } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { CornerLeftUp, Download, FileCode, FilePlus, Folder, FolderPlus, Pencil, Trash2, Upload } from 'lucide-react'
import { type ReactNode, useMemo, useRef, useState } from 'react'

import type { Sandbox } from '../../../api/client'
import { Dialog, type FormValues } from '../../../components/Dialog'
import { ConfirmButton, ErrorAlert, useAction, useSubmit } from '../../../components/feedback'
import { IconButton } from '../../../components/IconButton'
import { EmptyState, Loading } from '../../../components/layout'
import { discardDrafts, moveDrafts } from './drafts'
import { FileEditor } from './FileEditor'
import classes from './Files.module.css'
import { type FileEntry, Filesystem, dirname, joinPath } from './filesystem'
import { Tree } from './Tree'

export function Files({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const fs = useMemo(() => new Filesystem(sandbox.id), [sandbox.id])
  const home = useQuery({ queryKey: ['home', sandbox.id], queryFn: () => fs.getHomeDir(), refetchInterval: false })
  const [customRoot, setCustomRoot] = useState<string>()
  const [selected, setSelected] = useState<FileEntry>()
  const root = customRoot ?? home.data
  if (root === undefined) return home.error ? <ErrorAlert error={home.error} /> : <Loading />
  const dirPath = !selected ? root : selected.isDir ? selected.path : dirname(selected.path)
  return (
    <div className={classes.browser}>
      <div className={classes.pane}>
        <div className={classes.toolbar}>
          <IconButton label="Show the parent folder" Icon={CornerLeftUp} disabled={root === '/'} mr="auto" onClick={() => setCustomRoot(dirname(root))} />
          <FolderActions fs={fs} dirPath={dirPath} onSelect={setSelected} />
        </div>
        <div className={classes.content}>
          <Tree key={root} fs={fs} dirPath={root} selected={selected} onSelect={setSelected} />
        </div>
      </div>
      <div className={classes.pane}>
        <div className={classes.toolbar}>
          <Text truncate flex={1} title={selected?.path}>
            {selected?.path ?? root}
          </Text>
          {selected ? <EntryActions fs={fs} entry={selected} onSelect={setSelected} /> : null}
        </div>
        {selected && !selected.isDir ? (
          <FileEditor key={selected.path} fs={fs} path={selected.path} />
        ) : (
          <EmptyState Icon={selected ? Folder : FileCode}>Select a file to edit it. New files and uploads go into this folder.</EmptyState>
        )}
      </div>
    </div>
  )
}

interface ActionsProps {
  fs: Filesystem
  onSelect: (entry?: FileEntry) => void
}

function childPath(dirPath: string, name: string): string {
  if (name.includes('/') || name === '.' || name === '..') throw new Error('Enter a name, not a path.')
  return joinPath(dirPath, name)
}

function FolderActions({ fs, dirPath, onSelect }: ActionsProps & { dirPath: string }): ReactNode {
  const resetUpload = useRef<() => void>(null)
  const create = async (name: string, createEntry: (path: string) => Promise<void>): Promise<void> => {
    const path = childPath(dirPath, name)
    if ((await fs.filterExisting(dirPath, [name])).length) throw new Error(`${path} already exists. Choose another name.`)
    await createEntry(path)
    onSelect(await fs.stat(path))
  }
  const createFile = useSubmit(({ name = '' }: FormValues) => create(name, (path) => fs.write(path, new Blob())), 'files')
  const createFolder = useSubmit(({ name = '' }: FormValues) => create(name, (path) => fs.createFolder(path)), 'files')
  const upload = useAction(
    async (files: File[]) => {
      resetUpload.current?.()
      const existing = await fs.filterExisting(dirPath, files.map(({ name }) => name))
      if (existing.length && !window.confirm(`Replace ${existing.join(', ')}?`)) return
      for (const file of files) await fs.write(joinPath(dirPath, file.name), file)
    },
    'files',
    'file-content',
  )
  const nameField = <TextInput name="name" label="Name" description={`In ${dirPath}`} required data-autofocus />
  return (
    <>
      <Dialog label="New file" Icon={FilePlus} onSubmit={createFile}>
        {nameField}
      </Dialog>
      <Dialog label="New folder" Icon={FolderPlus} onSubmit={createFolder}>
        {nameField}
      </Dialog>
      <FileButton multiple resetRef={resetUpload} onChange={(files) => upload.mutate(files)}>
        {(props) => <IconButton {...props} label="Upload" Icon={Upload} loading={upload.isPending} />}
      </FileButton>
    </>
  )
}

function EntryActions({ fs, entry, onSelect }: ActionsProps & { entry: FileEntry }): ReactNode {
  const download = useAction(() => fs.download(entry))
  const rename = useSubmit(async ({ name = '' }: FormValues) => {
    if (name === entry.name) return
    const path = childPath(dirname(entry.path), name)
    await fs.rename(entry.path, path)
    moveDrafts(fs.sandboxId, entry.path, path)
    onSelect({ ...entry, name, path })
  }, 'files')
  const remove = useAction(async () => {
    await fs.remove(entry)
    discardDrafts(fs.sandboxId, entry.path)
    onSelect(undefined)
  }, 'files')
  return (
    <>
      {entry.isDir ? null : <IconButton label="Download" Icon={Download} onClick={() => download.mutate()} />}
      <Dialog label="Rename" submitLabel="Rename" Icon={Pencil} onSubmit={rename}>
        <TextInput name="name" label="Name" defaultValue={entry.name} required data-autofocus />
      </Dialog>
      <ConfirmButton
        label={entry.isDir ? 'Delete folder' : 'Delete file'}
        Icon={Trash2}
        message={`This permanently deletes ${entry.path}${entry.isDir ? ' and its contents' : ''}.`}
        onConfirm={() => remove.mutate()}
      />
    </>
  )
}
