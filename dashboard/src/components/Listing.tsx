// A page with a title, actions and a table of resources.

import { Group, Loader, Stack, Table, Text, Title, VisuallyHidden } from '@mantine/core'
import { type ReactNode, memo } from 'react'

import { Failed } from './feedback'

export interface Column<T> {
  name: string
  /** The heading for screen readers, if `name` is empty. */
  hiddenName?: string
  show: (row: T) => ReactNode
}

interface ListingProps<T> {
  title: string
  /** The text to show when the list is empty. */
  about: string
  rows: T[] | undefined
  error: unknown
  columns: Column<T>[]
  idOf: (row: T) => string
  /** Below this width, the table scrolls horizontally. */
  minWidth?: number
  /** Controls next to the title. */
  actions?: ReactNode
  /** Content between the title and the table. */
  children?: ReactNode
}

export function Listing<T>({ title, about, rows, error, columns, idOf, minWidth = 600, actions, children }: ListingProps<T>): ReactNode {
  return (
    <Stack>
      <Group justify="space-between">
        <Title order={2}>{title}</Title>
        <Group gap="xs">{actions}</Group>
      </Group>
      <Failed error={error} />
      {children}
      {rows?.length ? (
        <Table.ScrollContainer minWidth={minWidth}>
          <Table highlightOnHover verticalSpacing="xs">
            <Table.Thead>
              <Table.Tr>
                {columns.map(({ name, hiddenName = 'Actions' }) => (
                  <Table.Th key={name}>{name || <VisuallyHidden>{hiddenName}</VisuallyHidden>}</Table.Th>
                ))}
              </Table.Tr>
            </Table.Thead>
            <Table.Tbody>
              {rows.map((row) => (
                <Row key={idOf(row)} row={row} columns={columns} />
              ))}
            </Table.Tbody>
          </Table>
        </Table.ScrollContainer>
      ) : rows ? (
        <Text c="dimmed" maw={640}>
          {about}
        </Text>
      ) : (
        !error && <Loader aria-label="Loading" />
      )}
    </Stack>
  )
}

function Cells<T>({ row, columns }: { row: T; columns: Column<T>[] }): ReactNode {
  return (
    <Table.Tr>
      {columns.map(({ name, show }) => (
        <Table.Td key={name}>{show(row)}</Table.Td>
      ))}
    </Table.Tr>
  )
}

/** A row re-renders only when its data or the columns change. */
const Row = memo(Cells) as typeof Cells
