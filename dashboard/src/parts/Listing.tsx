// A page that lists things of one kind, and makes new ones.

import { Group, Loader, Stack, Table, Text, Title, VisuallyHidden } from '@mantine/core'
import { type ReactNode, memo } from 'react'

import { Failed } from './notes'

export interface Column<T> {
  name: string
  /** For a screen reader, if the name is empty. */
  hiddenName?: string
  show: (row: T) => ReactNode
}

interface ListingProps<T> {
  title: string
  /** For those who see none yet. */
  about: string
  rows: T[] | undefined
  error: unknown
  columns: Column<T>[]
  idOf: (row: T) => string
  /** Narrower, the table scrolls. */
  minWidth?: number
  /** Beside the title. */
  actions?: ReactNode
  /** Between the title and the table. */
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

/** Not drawn again while its row and the columns are the same objects. */
const Row = memo(Cells) as typeof Cells
