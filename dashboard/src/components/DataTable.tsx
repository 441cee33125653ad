import { Table, VisuallyHidden } from '@mantine/core'
import { type ReactNode, memo } from 'react'

import classes from './DataTable.module.css'

export interface Column<T> {
  /** Empty for a column of controls. */
  name: string
  /** The heading for screen readers, if `name` is empty. */
  hiddenName?: string
  align?: 'right'
  show: (row: T) => ReactNode
}

export interface DataTableProps<T> {
  title: string
  rows: T[]
  columns: Column<T>[]
  idOf: (row: T) => string
  /** Whether a phone shows each row as a list of labelled values, or keeps the columns. */
  phoneLayout?: 'stacked' | 'columns'
}

export function DataTable<T>({ title, rows, columns, idOf, phoneLayout = 'stacked' }: DataTableProps<T>): ReactNode {
  return (
    <div className={classes.frame} role="group" aria-label={title} tabIndex={0}>
      <Table className={phoneLayout === 'stacked' ? classes.stacked : undefined}>
        <Table.Thead>
          <Table.Tr>
            {columns.map(({ name, align, hiddenName = 'Actions' }) => (
              <Table.Th key={name || hiddenName} ta={align}>
                {name || <VisuallyHidden>{hiddenName}</VisuallyHidden>}
              </Table.Th>
            ))}
          </Table.Tr>
        </Table.Thead>
        <Table.Tbody>
          {rows.map((row) => (
            <Row key={idOf(row)} row={row} columns={columns} />
          ))}
        </Table.Tbody>
      </Table>
    </div>
  )
}

function Cells<T>({ row, columns }: { row: T; columns: Column<T>[] }): ReactNode {
  return (
    <Table.Tr>
      {columns.map(({ name, hiddenName, align, show }) => (
        <Table.Td key={hiddenName ?? name} ta={align} data-label={name || undefined} className={name ? undefined : classes.controls}>
          <div>{show(row)}</div>
        </Table.Td>
      ))}
    </Table.Tr>
  )
}

/** A row re-renders only when its data or the columns change. */
const Row = memo(Cells) as typeof Cells
