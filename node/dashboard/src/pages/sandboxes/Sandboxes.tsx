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
import { RelativeTime, SandboxStateBadge } from '../../components/values'
import { capitalize, shortName } from '../../format'
import { BulkActions } from './BulkActions'
import { CreateSandbox } from './CreateSandbox'
import { DEFAULT_FILTER, type Filter, type Page, SANDBOX_POLL_MS, SORT_ORDERS, fetchAllSandboxes, fetchSandboxPage } from './list'
import { RowActions } from './RowActions'

const PAGE_SIZE = 50
const STATES: SandboxState[] = ['started', 'stopped', 'paused', 'archived', 'error', 'build_failed']

type SelectedRows = ReadonlyMap<string, SandboxListItem>

const SelectionContext = createContext<{ selected: SelectedRows; setRowsSelected: (rows: SandboxListItem[], isSelected: boolean) => void } | null>(null)

export function Sandboxes(): ReactNode {
  // Changing the filter clears the selection, so that hidden rows cannot be deleted.
  const [{ filterInput, selected }, setSelection] = useState<{ filterInput: Filter; selected: SelectedRows }>({ filterInput: DEFAULT_FILTER, selected: new Map() })
  const [filter] = useDebouncedValue(filterInput, 200)
  // There is one cursor for each page after the first, up to the current page.
  const [pagination, setPagination] = useState<{ filter: Filter; cursors: string[] }>()
  const cursors = pagination?.filter === filter ? pagination.cursors : []
  const { data: page, error, isPlaceholderData } = useQuery({
    queryKey: ['sandboxes', 'page', filter, cursors.at(-1)],
    queryFn: () => fetchSandboxPage(filter, cursors.at(-1), PAGE_SIZE),
    refetchInterval: SANDBOX_POLL_MS,
    // Keep the previous rows while the user types, so that they do not move under the pointer.
    placeholderData: keepPreviousData,
    structuralSharing: (previous, current) => reuseUnchangedRows(previous as Page | undefined, current as Page),
  })
  const rows = page?.items ?? []
  const setRowsSelected = useCallback(
    (rows: SandboxListItem[], isSelected: boolean): void =>
      setSelection((current) => {
        if (current.filterInput !== filterInput) return current
        const nextSelected = new Map(current.selected)
        for (const row of rows) {
          if (isSelected) nextSelected.set(row.id, row)
          else nextSelected.delete(row.id)
        }
        return { filterInput, selected: nextSelected }
      }),
    [filterInput],
  )
  const selection = useMemo(() => ({ selected, setRowsSelected }), [selected, setRowsSelected])
  const selectAll = useAction(async () => setRowsSelected(await fetchAllSandboxes(filterInput), true))
  const setCursors = (cursors: string[]): void => setPagination({ filter, cursors })
  const nextCursor = isPlaceholderData ? undefined : page?.nextCursor
  const hasMultiplePages = cursors.length > 0 || page?.nextCursor !== undefined
  const selectedOnPage = rows.filter((row) => selected.has(row.id)).length
  const columns = useColumns()
  return (
    <SelectionContext value={selection}>
      <Listing
        title="Sandboxes"
        emptyMessage={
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
        getRowKey={(row) => row.id}
        actions={<CreateSandbox />}
      >
        {page?.unreachableRegions ? (
          <Alert color="orange" title="Some sandboxes are not shown">
            Unreachable regions: {page.unreachableRegions}
          </Alert>
        ) : null}
        <Filters filter={filterInput} onChange={(filterInput) => setSelection({ filterInput, selected: new Map() })} />
        <Group justify="space-between" mih={26} display={rows.length || hasMultiplePages || selected.size ? undefined : 'none'}>
          <Group gap="xs">
            {rows.length ? (
              <Checkbox
                size="xs"
                ml={{ base: 11, sm: 17 }}
                label={hasMultiplePages ? 'Select this page' : 'Select all'}
                checked={selectedOnPage === rows.length}
                indeterminate={selectedOnPage > 0 && selectedOnPage < rows.length}
                onChange={(event) => setRowsSelected(rows, event.currentTarget.checked)}
              />
            ) : null}
            {hasMultiplePages ? (
              <Button size="compact-sm" variant="subtle" loading={selectAll.isPending} onClick={() => selectAll.mutate()}>
                Select all matches
              </Button>
            ) : null}
            {selected.size ? (
              <Button size="compact-sm" variant="subtle" onClick={() => setRowsSelected([...selected.values()], false)}>
                Clear selection
              </Button>
            ) : null}
            <BulkActions selected={[...selected.values()]} onDone={(succeeded) => setRowsSelected(succeeded, false)} />
          </Group>
          {hasMultiplePages ? (
            <Group gap="xs">
              <PageButton label="Previous" onClick={cursors.length ? () => setCursors(cursors.slice(0, -1)) : undefined} />
              <Text role="status">{`Page ${cursors.length + 1}`}</Text>
              <PageButton label="Next" onClick={nextCursor ? () => setCursors([...cursors, nextCursor]) : undefined} />
            </Group>
          ) : null}
        </Group>
      </Listing>
    </SelectionContext>
  )
}

/** Reuses the objects of unchanged sandboxes, even at a new position, so that their rows do not re-render. */
function reuseUnchangedRows(previous: Page | undefined, current: Page): Page {
  const previousById = new Map(previous?.items.map((row) => [row.id, row]))
  const items = current.items.map((row) => replaceEqualDeep(previousById.get(row.id), row))
  // This also runs for placeholder data, where returning a new object would cause a render loop.
  return previous && replaceEqualDeep(previous, current) === previous ? previous : { ...current, items }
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
  const updateFilter = (patch: Partial<Filter>): void => onChange({ ...filter, ...patch })
  return (
    <SimpleGrid cols={{ base: 2, md: 5 }} spacing="xs">
      <TextInput aria-label="Name prefix" placeholder="Name prefix" leftSection={<Search size={14} />} value={filter.name} onChange={(event) => updateFilter({ name: event.currentTarget.value })} />
      <TextInput aria-label="Label" placeholder="label=value" leftSection={<Tag size={14} />} value={filter.label} onChange={(event) => updateFilter({ label: event.currentTarget.value })} />
      <MultiSelect
        aria-label="States"
        placeholder={filter.states.length ? '' : 'All states'}
        data={STATES}
        value={filter.states}
        onChange={(states) => updateFilter({ states })}
        clearable
      />
      <NativeSelect
        aria-label="Region"
        data={[{ value: '', label: 'All regions' }, ...regions]}
        value={filter.region}
        onChange={(event) => updateFilter({ region: event.currentTarget.value })}
      />
      <NativeSelect
        aria-label="Sort"
        data={Object.keys(SORT_ORDERS).map((value) => ({ value, label: capitalize(value) }))}
        value={filter.order}
        onChange={(event) => updateFilter({ order: event.currentTarget.value as Filter['order'] })}
      />
    </SimpleGrid>
  )
}

function useColumns(): Column<SandboxListItem>[] {
  const getNodeName = useNodeNames()
  const isNarrow = useMatches({ base: true, md: false }, { getInitialValueInEffect: false })
  return useMemo(() => {
    const baseColumns: Column<SandboxListItem>[] = [
      { name: '', screenReaderName: 'Selected', render: (row) => <RowCheckbox row={row} /> },
      {
        name: 'Name',
        render: (row) => (
          <Anchor component={Link} to={`/sandboxes/${row.id}`} title={row.name} fw={500} display="block" truncate maw={{ base: '36vw', md: '14vw' }}>
            {shortName(row.name)}
          </Anchor>
        ),
      },
      { name: 'State', render: (row) => <SandboxStateBadge sandbox={row} /> },
    ]
    const wideScreenColumns: Column<SandboxListItem>[] = [
      { name: 'Location', render: (row) => [row.target, getNodeName(row.runnerId ?? '')].filter(Boolean).join(' / ') },
      { name: 'Size', render: (row) => <Text truncate>{`${row.cpu} CPU, ${row.memory} GiB, ${row.disk} GiB disk`}</Text> },
      { name: 'Snapshot', render: (row) => <Text truncate maw={160} title={row.snapshot ?? undefined}>{row.snapshot ?? '–'}</Text> },
      { name: 'Isolation', render: (row) => <Text truncate>{row.isolation}</Text> },
      { name: 'Last used', render: (row) => <RelativeTime timestamp={row.lastActivityAt} /> },
    ]
    return [...baseColumns, ...(isNarrow ? [] : wideScreenColumns), { name: '', render: (row) => <RowActions sandbox={row} /> }]
  }, [getNodeName, isNarrow])
}

function RowCheckbox({ row }: { row: SandboxListItem }): ReactNode {
  const selection = use(SelectionContext)
  return (
    <Checkbox
      size="xs"
      aria-label={`Select ${row.name}`}
      checked={selection?.selected.has(row.id)}
      onChange={(event) => selection?.setRowsSelected([row], event.currentTarget.checked)}
    />
  )
}
