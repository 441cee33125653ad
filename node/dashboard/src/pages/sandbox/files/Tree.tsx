// A directory tree that lists each folder when it is expanded.

import { Button, Text, UnstyledButton } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { File, FileSymlink, Folder, FolderOpen } from 'lucide-react'
import { type ReactNode, useState } from 'react'

import { errorMessage } from '../../../components/feedback'
import { formatNumber } from '../../../format'
import { useHasDraft } from './drafts'
import classes from './Files.module.css'
import type { FileEntry, Filesystem } from './filesystem'

const PAGE_SIZE = 200

interface TreeProps {
  fs: Filesystem
  selected?: FileEntry
  /** Receives `undefined` for the root folder. */
  onSelect: (entry?: FileEntry) => void
}

export function Tree({ dirPath, ...treeProps }: TreeProps & { dirPath: string }): ReactNode {
  return (
    <div className={classes.tree}>
      <UnstyledButton className={classes.entry} aria-current={!treeProps.selected} onClick={() => treeProps.onSelect(undefined)}>
        <FolderOpen size={15} color="var(--accent)" />
        <Text span truncate fw={500}>
          {dirPath}
        </Text>
      </UnstyledButton>
      <DirectoryEntries dirPath={dirPath} {...treeProps} />
    </div>
  )
}

function DirectoryEntries({ dirPath, ...treeProps }: TreeProps & { dirPath: string }): ReactNode {
  const { data: entries, error } = useQuery({ queryKey: ['files', treeProps.fs.sandboxId, dirPath], queryFn: () => treeProps.fs.list(dirPath) })
  const [limit, setLimit] = useState(PAGE_SIZE)
  return (
    <ul className={classes.tree} aria-label={dirPath}>
      {error || !entries?.length ? (
        <Text component="li" size="xs" p={6} c={error ? 'red' : 'dimmed'}>
          {error ? errorMessage(error) : entries ? 'Empty folder' : 'Loading…'}
        </Text>
      ) : null}
      {entries?.slice(0, limit).map((entry) => <TreeItem key={entry.name} entry={entry} {...treeProps} />)}
      {entries && entries.length > limit ? (
        <li>
          <Button variant="subtle" size="compact-sm" onClick={() => setLimit(limit + PAGE_SIZE)}>
            Show more ({formatNumber(entries.length - limit)} left)
          </Button>
        </li>
      ) : null}
    </ul>
  )
}

function TreeItem({ entry, ...treeProps }: TreeProps & { entry: FileEntry }): ReactNode {
  const isSelected = treeProps.selected?.path === entry.path
  const containsSelection = treeProps.selected?.path.startsWith(`${entry.path}/`) ?? false
  const [isExpanded, setExpanded] = useState(isSelected && entry.isDir)
  if (containsSelection && !isExpanded) setExpanded(true)
  const hasDraft = useHasDraft(treeProps.fs.sandboxId, entry.path)
  const isLink = entry.mode.startsWith('L')
  const handleClick = async (): Promise<void> => {
    // A broken link is selected like a file, so that it can be renamed or deleted.
    const { isDir } = isLink ? await treeProps.fs.stat(entry.path).catch(() => entry) : entry
    treeProps.onSelect({ ...entry, isDir })
    setExpanded(isDir && !isExpanded)
  }
  const Icon = isExpanded ? FolderOpen : entry.isDir ? Folder : isLink ? FileSymlink : File
  return (
    <li>
      <UnstyledButton className={classes.entry} aria-current={isSelected} aria-expanded={entry.isDir ? isExpanded : undefined} onClick={() => void handleClick()}>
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
      {isExpanded ? <DirectoryEntries dirPath={entry.path} {...treeProps} /> : null}
    </li>
  )
}
