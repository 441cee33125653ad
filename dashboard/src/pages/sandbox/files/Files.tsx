// A file tree beside an editor.

import { FileButton, Text, TextInput } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { CornerLeftUp, Download, FileCode, FilePlus, Folder, FolderPlus, Pencil, Trash2, Upload } from 'lucide-react'
import { type ReactNode, useMemo, useRef, useState } from 'react'

import type { Sandbox } from '../../../api/client'
import { Dialog, type Fields } from '../../../components/Dialog'
import { Confirm, Failed, useAction, useSubmit } from '../../../components/feedback'
import { IconButton } from '../../../components/IconButton'
import { EmptyState, Loading } from '../../../components/layout'
import { discardDrafts, moveDrafts } from './drafts'
import { FileEditor } from './FileEditor'
import classes from './Files.module.css'
import { type Entry, Filesystem, join, parentOf } from './filesystem'
import { Tree } from './Tree'

export function Files({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const fs = useMemo(() => new Filesystem(sandbox.id), [sandbox.id])
  const home = useQuery({ queryKey: ['home', sandbox.id], queryFn: () => fs.home(), refetchInterval: false })
  const [chosenRoot, setRoot] = useState<string>()
  const [selected, select] = useState<Entry>()
  const root = chosenRoot ?? home.data
  if (root === undefined) return home.error ? <Failed error={home.error} /> : <Loading />
  const folder = !selected ? root : selected.isDir ? selected.path : parentOf(selected.path)
  return (
    <div className={classes.browser}>
      <div className={classes.pane}>
        <div className={classes.toolbar}>
          <IconButton label="Show the parent folder" Icon={CornerLeftUp} disabled={root === '/'} mr="auto" onClick={() => setRoot(parentOf(root))} />
          <FolderActions fs={fs} folder={folder} onSelect={select} />
        </div>
        <div className={classes.content}>
          <Tree key={root} fs={fs} folder={root} selected={selected} onSelect={select} />
        </div>
      </div>
      <div className={classes.pane}>
        <div className={classes.toolbar}>
          <Text truncate flex={1} title={selected?.path}>
            {selected?.path ?? root}
          </Text>
          {selected ? <EntryActions fs={fs} entry={selected} onSelect={select} /> : null}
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
  onSelect: (entry?: Entry) => void
}

function childPath(folder: string, name: string): string {
  if (name.includes('/') || name === '.' || name === '..') throw new Error('Enter a name, not a path.')
  return join(folder, name)
}

function FolderActions({ fs, folder, onSelect }: ActionsProps & { folder: string }): ReactNode {
  const resetUpload = useRef<() => void>(null)
  const create = async (name: string, make: (path: string) => Promise<void>): Promise<void> => {
    const path = childPath(folder, name)
    if ((await fs.existing(folder, [name])).length) throw new Error(`${path} already exists. Choose another name.`)
    await make(path)
    onSelect(await fs.stat(path))
  }
  const createFile = useSubmit(({ name = '' }: Fields) => create(name, (path) => fs.write(path, new Blob())), 'files')
  const createFolder = useSubmit(({ name = '' }: Fields) => create(name, (path) => fs.createFolder(path)), 'files')
  const upload = useAction(
    async (files: File[]) => {
      resetUpload.current?.()
      const existing = await fs.existing(folder, files.map(({ name }) => name))
      if (existing.length && !window.confirm(`Replace ${existing.join(', ')}?`)) return
      for (const file of files) await fs.write(join(folder, file.name), file)
    },
    'files',
    'file-content',
  )
  const nameField = <TextInput name="name" label="Name" description={`In ${folder}`} required data-autofocus />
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

function EntryActions({ fs, entry, onSelect }: ActionsProps & { entry: Entry }): ReactNode {
  const download = useAction(() => fs.download(entry))
  const rename = useSubmit(async ({ name = '' }: Fields) => {
    if (name === entry.name) return
    const path = childPath(parentOf(entry.path), name)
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
      <Dialog label="Rename" action="Rename" Icon={Pencil} onSubmit={rename}>
        <TextInput name="name" label="Name" defaultValue={entry.name} required data-autofocus />
      </Dialog>
      <Confirm
        label={entry.isDir ? 'Delete folder' : 'Delete file'}
        Icon={Trash2}
        question={`This permanently deletes ${entry.path}${entry.isDir ? ' and its contents' : ''}.`}
        onConfirm={() => remove.mutate()}
      />
    </>
  )
}
