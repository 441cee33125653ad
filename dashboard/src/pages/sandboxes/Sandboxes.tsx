// The paginated list of sandboxes.

import { Alert, Anchor, Button, Checkbox, Group, MultiSelect, NativeSelect, SimpleGrid, Text, TextInput, useMatches } from '@mantine/core'
import { useDebouncedValue } from '@mantine/hooks'
import { keepPreviousData, replaceEqualDeep, useQuery } from '@tanstack/react-query'
import { Box, Search, Tag } from 'lucide-react'
import { type ReactNode, createContext, use, useCallback, useMemo, useState } from 'react'
import { Link } from 'react-router'

import type { SandboxListItem, SandboxState } from '../../api/client'
import { useNodeNames, useRegions } from '../../api/cluster'
import { useAction } from '../../components/feedback'
import { type Column, Listing } from '../../components/Listing'
import { RelativeTime, State } from '../../components/values'
import { capitalized, shortName } from '../../format'
import { BulkActions } from './BulkActions'
import { CreateSandbox } from './CreateSandbox'
import { type Filter, NO_FILTER, ORDERS, type Page, allOf, pageOf } from './list'
import { RowActions } from './RowActions'

const PAGE = 50
const STATES: SandboxState[] = ['started', 'stopped', 'paused', 'archived', 'error', 'build_failed']

type Chosen = ReadonlyMap<string, SandboxListItem>

const Choice = createContext<{ chosen: Chosen; choose: (rows: SandboxListItem[], is: boolean) => void } | null>(null)

export function Sandboxes(): ReactNode {
  // Changing the filter clears the selection, so that hidden rows cannot be deleted.
  const [{ typed, chosen }, setSelection] = useState<{ typed: Filter; chosen: Chosen }>({ typed: NO_FILTER, chosen: new Map() })
  const [filter] = useDebouncedValue(typed, 200)
  // There is one cursor for each page after the first, up to the current page.
  const [turned, setTurned] = useState<{ filter: Filter; cursors: string[] }>()
  const cursors = turned?.filter === filter ? turned.cursors : []
  const { data: page, error, isPlaceholderData } = useQuery({
    queryKey: ['sandboxes', 'page', filter, cursors.at(-1)],
    queryFn: () => pageOf(filter, cursors.at(-1), PAGE),
    // Keep the previous rows while the user types, so that they do not move under the pointer.
    placeholderData: keepPreviousData,
    structuralSharing: (before, now) => withSameRows(before as Page | undefined, now as Page),
  })
  const rows = page?.items ?? []
  const choose = useCallback(
    (rows: SandboxListItem[], is: boolean): void =>
      setSelection((now) => {
        if (now.typed !== typed) return now
        const next = new Map(now.chosen)
        for (const row of rows) {
          if (is) next.set(row.id, row)
          else next.delete(row.id)
        }
        return { typed, chosen: next }
      }),
    [typed],
  )
  const choice = useMemo(() => ({ chosen, choose }), [chosen, choose])
  const chooseAll = useAction(async () => choose(await allOf(typed), true))
  const turn = (cursors: string[]): void => setTurned({ filter, cursors })
  const next = isPlaceholderData ? undefined : page?.nextCursor
  const hasPages = cursors.length > 0 || page?.nextCursor !== undefined
  const chosenHere = rows.filter((row) => chosen.has(row.id)).length
  const columns = useColumns()
  return (
    <Choice value={choice}>
      <Listing
        title="Sandboxes"
        empty={
          cursors.length
            ? 'No more sandboxes.'
            : filter.name || filter.label || filter.region || filter.states.length
              ? 'No matching sandboxes.'
              : 'No sandboxes yet. Create one here, or see the Get started page for SDK examples.'
        }
        rows={page?.items}
        error={error}
        columns={columns}
        phoneLayout="columns"
        EmptyIcon={Box}
        idOf={(row) => row.id}
        actions={<CreateSandbox />}
      >
        {page?.silent ? (
          <Alert color="orange" title="Some sandboxes are not shown">
            Unreachable regions: {page.silent}
          </Alert>
        ) : null}
        <Filters filter={typed} onChange={(typed) => setSelection({ typed, chosen: new Map() })} />
        <Group justify="space-between" mih={26} display={rows.length || hasPages || chosen.size ? undefined : 'none'}>
          <Group gap="xs">
            {rows.length ? (
              <Checkbox
                size="xs"
                ml={{ base: 11, sm: 17 }}
                label={hasPages ? 'Select this page' : 'Select all'}
                checked={chosenHere === rows.length}
                indeterminate={chosenHere > 0 && chosenHere < rows.length}
                onChange={(event) => choose(rows, event.currentTarget.checked)}
              />
            ) : null}
            {hasPages ? (
              <Button size="compact-sm" variant="subtle" loading={chooseAll.isPending} onClick={() => chooseAll.mutate()}>
                Select all matches
              </Button>
            ) : null}
            {chosen.size ? (
              <Button size="compact-sm" variant="subtle" onClick={() => choose([...chosen.values()], false)}>
                Clear selection
              </Button>
            ) : null}
            <BulkActions chosen={[...chosen.values()]} onDone={(done) => choose(done, false)} />
          </Group>
          {hasPages ? (
            <Group gap="xs">
              <PageButton label="Previous" onClick={cursors.length ? () => turn(cursors.slice(0, -1)) : undefined} />
              <Text role="status">{`Page ${cursors.length + 1}`}</Text>
              <PageButton label="Next" onClick={next ? () => turn([...cursors, next]) : undefined} />
            </Group>
          ) : null}
        </Group>
      </Listing>
    </Choice>
  )
}

/** Reuses the objects of unchanged sandboxes, even at a new position, so that their rows do not re-render. */
function withSameRows(before: Page | undefined, now: Page): Page {
  const known = new Map(before?.items.map((row) => [row.id, row]))
  const items = now.items.map((row) => replaceEqualDeep(known.get(row.id), row))
  // This also runs for placeholder data, where returning a new object would cause a render loop.
  return before && replaceEqualDeep(before, now) === before ? before : { ...now, items }
}

/** Uses `aria-disabled`, because a disabled button loses keyboard focus. */
function PageButton({ label, onClick }: { label: string; onClick?: () => void }): ReactNode {
  return (
    <Button size="compact-sm" variant="default" aria-disabled={!onClick} data-disabled={onClick ? undefined : true} onClick={onClick}>
      {label}
    </Button>
  )
}

function Filters({ filter, onChange }: { filter: Filter; onChange: (filter: Filter) => void }): ReactNode {
  const regions = useRegions()
  const set = (part: Partial<Filter>): void => onChange({ ...filter, ...part })
  return (
    <SimpleGrid cols={{ base: 2, md: 5 }} spacing="xs">
      <TextInput aria-label="Name prefix" placeholder="Name prefix" leftSection={<Search size={14} />} value={filter.name} onChange={(event) => set({ name: event.currentTarget.value })} />
      <TextInput aria-label="Label" placeholder="label=value" leftSection={<Tag size={14} />} value={filter.label} onChange={(event) => set({ label: event.currentTarget.value })} />
      <MultiSelect
        aria-label="States"
        placeholder={filter.states.length ? '' : 'All states'}
        data={STATES}
        value={filter.states}
        onChange={(states) => set({ states })}
        clearable
      />
      <NativeSelect
        aria-label="Region"
        data={[{ value: '', label: 'All regions' }, ...regions]}
        value={filter.region}
        onChange={(event) => set({ region: event.currentTarget.value })}
      />
      <NativeSelect
        aria-label="Sort"
        data={Object.keys(ORDERS).map((value) => ({ value, label: capitalized(value) }))}
        value={filter.order}
        onChange={(event) => set({ order: event.currentTarget.value as Filter['order'] })}
      />
    </SimpleGrid>
  )
}

function useColumns(): Column<SandboxListItem>[] {
  const nodeName = useNodeNames()
  const isNarrow = useMatches({ base: true, md: false }, { getInitialValueInEffect: false })
  return useMemo(() => {
    const few: Column<SandboxListItem>[] = [
      { name: '', hiddenName: 'Selected', show: (row) => <Choose row={row} /> },
      {
        name: 'Name',
        show: (row) => (
          <Anchor component={Link} to={`/sandboxes/${row.id}`} title={row.name} fw={500} display="block" truncate maw={{ base: '36vw', md: '14vw' }}>
            {shortName(row.name)}
          </Anchor>
        ),
      },
      { name: 'State', show: (row) => <State state={row.state} reason={row.errorReason} /> },
    ]
    const more: Column<SandboxListItem>[] = [
      { name: 'Location', show: (row) => [row.target, nodeName(row.runnerId ?? '')].filter(Boolean).join(' / ') },
      { name: 'Size', show: (row) => <Text truncate>{`${row.cpu} CPU, ${row.memory} GiB, ${row.disk} GiB disk`}</Text> },
      { name: 'Snapshot', show: (row) => <Text truncate maw={160} title={row.snapshot ?? undefined}>{row.snapshot ?? '–'}</Text> },
      { name: 'Last used', show: (row) => <RelativeTime at={row.lastActivityAt} /> },
    ]
    return [...few, ...(isNarrow ? [] : more), { name: '', show: (row) => <RowActions sandbox={row} /> }]
  }, [nodeName, isNarrow])
}

function Choose({ row }: { row: SandboxListItem }): ReactNode {
  const choice = use(Choice)
  return (
    <Checkbox
      size="xs"
      aria-label={`Select ${row.name}`}
      checked={choice?.chosen.has(row.id)}
      onChange={(event) => choice?.choose([row], event.currentTarget.checked)}
    />
  )
}
