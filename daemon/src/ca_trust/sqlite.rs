//! Writes a SQLite database with one small table, which spares the daemon a dependency on SQLite. The file has
//! two pages, for the schema and the rows. See "Database File Format" in SQLite's documentation.

const PAGE_BYTES: usize = 16 * 1024;
const HEADER_BYTES: usize = 100;
const TABLE_LEAF_PAGE: u8 = 0x0d;
/// A longer record would need an overflow page.
const RECORD_BYTES_MAX: usize = PAGE_BYTES - 35;

#[derive(Clone, Copy)]
pub(super) enum Value<'a> {
    Null,
    Integer(i8),
    Text(&'a str),
    Blob(&'a [u8]),
}

/// Returns the database file, or `None` if the rows do not fit on one page.
pub(super) fn database(table: &str, columns: &[&str], rows: &[Vec<Value<'_>>]) -> Option<Vec<u8>> {
    let sql = format!("CREATE TABLE {table} ({})", columns.join(", "));
    let (name, root_page) = (Value::Text(table), Value::Integer(2));
    let schema = vec![Value::Text("table"), name, name, root_page, Value::Text(&sql)];
    Some([leaf_page(file_header(), &[schema])?, leaf_page(Vec::new(), rows)?].concat())
}

fn file_header() -> Vec<u8> {
    let mut header = b"SQLite format 3\0".to_vec();
    header.extend((PAGE_BYTES as u16).to_be_bytes());
    // The write and read versions, the reserved bytes per page, and three fixed payload fractions.
    header.extend([1, 1, 0, 64, 32, 32]);
    header.resize(HEADER_BYTES, 0);
    header[31] = 2; // The page count.
    header[47] = 4; // The schema format.
    header[59] = 1; // The text encoding, UTF-8.
    header
}

/// Completes `page` with a B-tree header, the cell pointers and, at its end, the cells.
fn leaf_page(mut page: Vec<u8>, rows: &[Vec<Value<'_>>]) -> Option<Vec<u8>> {
    let cells = (1..).zip(rows).map(|(row_id, row)| cell(row_id, row)).collect::<Option<Vec<_>>>()?;
    let content_start = PAGE_BYTES.checked_sub(cells.iter().map(Vec::len).sum())?;
    page.push(TABLE_LEAF_PAGE);
    page.extend([0, cells.len() as u16, content_start as u16].map(u16::to_be_bytes).concat());
    page.push(0);
    let mut offset = content_start;
    for cell in &cells {
        page.extend((offset as u16).to_be_bytes());
        offset += cell.len();
    }
    let gap = vec![0; content_start.checked_sub(page.len())?];
    Some([page, gap, cells.concat()].concat())
}

fn cell(row_id: usize, row: &[Value<'_>]) -> Option<Vec<u8>> {
    let (mut types, mut body) = (Vec::new(), Vec::new());
    for value in row {
        let (serial_type, bytes): (usize, &[u8]) = match value {
            Value::Null => (0, &[]),
            Value::Integer(number) => (1, &number.to_be_bytes()),
            Value::Blob(bytes) => (12 + 2 * bytes.len(), bytes),
            Value::Text(text) => (13 + 2 * text.len(), text.as_bytes()),
        };
        types.extend(varint(serial_type));
        body.extend_from_slice(bytes);
    }
    // The length includes its own byte.
    let header_length = i8::try_from(types.len() + 1).ok()?;
    let record = [&header_length.to_be_bytes()[..], &types, &body].concat();
    (record.len() <= RECORD_BYTES_MAX).then(|| [varint(record.len()), varint(row_id), record].concat())
}

fn varint(mut number: usize) -> Vec<u8> {
    let mut bytes = vec![number as u8 & 0x7f];
    while number > 0x7f {
        number >>= 7;
        bytes.insert(0, number as u8 | 0x80);
    }
    bytes
}
