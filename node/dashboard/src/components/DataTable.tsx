import { Table, VisuallyHidden } from '@mantine/core'
import { type ReactNode, memo } from 'react'

import classes from './DataTable.module.css'

export interface Column<T> {
  /** The column heading. It is empty for a column of buttons or checkboxes. */
  name: string
  /** The heading for screen readers, if `name` is empty. */
  screenReaderName?: string
  align?: 'right'
  render: (row: T) => ReactNode
}

export interface DataTableProps<T> {
  title: string
  rows: T[]
  columns: Column<T>[]
  getRowKey: (row: T) => string
  /** Whether a phone shows each row as a list of labelled values, or keeps the columns. */
  phoneLayout?: 'stacked' | 'columns'
}

export function DataTable<T>({ title, rows, columns, getRowKey, phoneLayout = 'stacked' }: DataTableProps<T>): ReactNode {
  return (
    <div className={classes.frame} role="group" aria-label={title} tabIndex={0}>
      <Table className={phoneLayout === 'stacked' ? classes.stacked : undefined}>
        <Table.Thead>
          <Table.Tr>
            {columns.map(({ name, align, screenReaderName = 'Actions' }) => (
              <Table.Th key={name || screenReaderName} ta={align}>
                {name || <VisuallyHidden>{screenReaderName}</VisuallyHidden>}
              </Table.Th>
            ))}
          </Table.Tr>
        </Table.Thead>
        <Table.Tbody>
          {rows.map((row) => (
            <MemoizedRow key={getRowKey(row)} row={row} columns={columns} />
          ))}
        </Table.Tbody>
      </Table>
    </div>
  )
}

function TableRow<T>({ row, columns }: { row: T; columns: Column<T>[] }): ReactNode {
  return (
    <Table.Tr>
      {columns.map(({ name, screenReaderName, align, render }) => (
        <Table.Td key={screenReaderName ?? name} ta={align} data-label={name || undefined} className={name ? undefined : classes.controls}>
          <div>{render(row)}</div>
        </Table.Td>
      ))}
    </Table.Tr>
  )
}

/** A row re-renders only when its data or the columns change. */
const MemoizedRow = memo(TableRow) as typeof TableRow
