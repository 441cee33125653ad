// A directory tree that lists each folder when it is expanded.

import { Button, Text, UnstyledButton } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { File, FileSymlink, Folder, FolderOpen } from 'lucide-react'
import { type ReactNode, useState } from 'react'

import { errorMessage } from '../../../components/feedback'
import { decimal } from '../../../format'
import { useHasDraft } from './drafts'
import classes from './Files.module.css'
import type { Entry, Filesystem } from './filesystem'

const PAGE_SIZE = 200

interface TreeProps {
  fs: Filesystem
  selected?: Entry
  /** Receives `undefined` for the root folder. */
  onSelect: (entry?: Entry) => void
}

export function Tree({ folder, ...tree }: TreeProps & { folder: string }): ReactNode {
  return (
    <div className={classes.tree}>
      <UnstyledButton className={classes.entry} aria-current={!tree.selected} onClick={() => tree.onSelect(undefined)}>
        <FolderOpen size={15} color="var(--accent)" />
        <Text span truncate fw={500}>
          {folder}
        </Text>
      </UnstyledButton>
      <Children folder={folder} {...tree} />
    </div>
  )
}

function Children({ folder, ...tree }: TreeProps & { folder: string }): ReactNode {
  const { data: entries, error } = useQuery({ queryKey: ['files', tree.fs.sandboxId, folder], queryFn: () => tree.fs.list(folder) })
  const [limit, setLimit] = useState(PAGE_SIZE)
  return (
    <ul className={classes.tree} aria-label={folder}>
      {error || !entries?.length ? (
        <Text component="li" size="xs" p={6} c={error ? 'red' : 'dimmed'}>
          {error ? errorMessage(error) : entries ? 'Empty folder' : 'Loading…'}
        </Text>
      ) : null}
      {entries?.slice(0, limit).map((entry) => <Item key={entry.name} entry={entry} {...tree} />)}
      {entries && entries.length > limit ? (
        <li>
          <Button variant="subtle" size="compact-sm" onClick={() => setLimit(limit + PAGE_SIZE)}>
            Show more ({decimal(entries.length - limit)} left)
          </Button>
        </li>
      ) : null}
    </ul>
  )
}

function Item({ entry, ...tree }: TreeProps & { entry: Entry }): ReactNode {
  const isSelected = tree.selected?.path === entry.path
  const containsSelection = tree.selected?.path.startsWith(`${entry.path}/`) ?? false
  const [isExpanded, setExpanded] = useState(isSelected && entry.isDir)
  if (containsSelection && !isExpanded) setExpanded(true)
  const hasDraft = useHasDraft(tree.fs.sandboxId, entry.path)
  const isLink = entry.mode.startsWith('L')
  const open = async (): Promise<void> => {
    // A broken link is selected like a file, so that it can be renamed or deleted.
    const { isDir } = isLink ? await tree.fs.stat(entry.path).catch(() => entry) : entry
    tree.onSelect({ ...entry, isDir })
    setExpanded(isDir && !isExpanded)
  }
  const Icon = isExpanded ? FolderOpen : entry.isDir ? Folder : isLink ? FileSymlink : File
  return (
    <li>
      <UnstyledButton className={classes.entry} aria-current={isSelected} aria-expanded={entry.isDir ? isExpanded : undefined} onClick={() => void open()}>
        <Icon size={15} color={entry.isDir ? 'var(--accent)' : 'var(--text-dimmed)'} />
        <Text span truncate title={entry.name}>
          {entry.name}
        </Text>
        {hasDraft ? (
          <Text span size="xs" c="orange" ml="auto">
            unsaved
          </Text>
        ) : null}
      </UnstyledButton>
      {isExpanded ? <Children folder={entry.path} {...tree} /> : null}
    </li>
  )
}
