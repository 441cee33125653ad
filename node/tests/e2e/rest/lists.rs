//! Tests sorting, filtering and pagination across regions, including under concurrent changes.

use reqwest::Method;
use serde_json::{Value, json};

use crate::TestCase;
use crate::harness::world::{EU, TestSandbox, US, World};

pub const TESTS: &[TestCase] = &[
    ("lists_sort_by_every_field_across_regions", sorted),
    ("pagination_is_stable_under_concurrent_changes", stable_pagination),
    ("list_filters_match_exactly", filtered),
    ("numbered_pages_show_every_sandbox_once", numbered),
];

/// Creates three sandboxes that are labelled with `test` and differ in every sortable field.
fn create_three<'w>(world: &'w World, test: &str) -> Vec<TestSandbox<'w>> {
    let body = |name: &str, cpu: u32, memory: u32, disk: u32, target: &str| {
        json!({ "name": format!("{test}-{name}"), "labels": { "trial": test }, "cpu": cpu, "memory": memory,
            "disk": disk, "target": target })
    };
    let requests = [body("b", 1, 3, 4, "eu"), body("a", 3, 1, 5, "us"), body("c", 2, 2, 3, "eu")];
    requests.into_iter().enumerate().map(|(node, request)| world.create_with(node, request)).collect()
}

fn labels(test: &str) -> String {
    format!("labels=%7B%22trial%22%3A%22{test}%22%7D")
}

/// Fetches all pages, each from a different node, and calls `between` between pages.
fn fetch_pages(world: &World, query: &str, mut between: impl FnMut(&[Value])) -> Vec<Value> {
    let (mut seen, mut cursor) = (Vec::new(), String::new());
    for node in EU.into_iter().chain([US]).cycle() {
        let page = world.get(node, &format!("/sandbox?{query}{cursor}")).expect(200).json();
        seen.extend(page["items"].as_array().unwrap().iter().cloned());
        let Some(next) = page["nextCursor"].as_str() else { break };
        cursor = format!("&cursor={next}");
        between(&seen);
    }
    seen
}

fn field<'a>(items: &'a [Value], name: &str) -> Vec<&'a Value> {
    items.iter().map(|item| &item[name]).collect()
}

fn sorted(world: &World) {
    let sandboxes = create_three(world, "sorted");
    world.api(US, Method::POST, &format!("/sandbox/{}/last-activity", sandboxes[0].id), None).expect(201);

    for (sort, expected) in [
        ("createdAt", ["b", "a", "c"]),
        ("name", ["a", "b", "c"]),
        ("cpu", ["b", "c", "a"]),
        ("memoryGib", ["a", "c", "b"]),
        ("diskGib", ["c", "b", "a"]),
        ("lastActivityAt", ["a", "c", "b"]),
    ] {
        let names = expected.map(|name| json!(format!("sorted-{name}")));
        let query = |order| format!("{}&limit=1&sort={sort}&order={order}", labels("sorted"));
        let ascending = fetch_pages(world, &query("asc"), |_| {});
        assert_eq!(field(&ascending, "name"), names.iter().collect::<Vec<_>>(), "{sort} asc");
        let descending = fetch_pages(world, &query("desc"), |_| {});
        assert_eq!(field(&descending, "name"), names.iter().rev().collect::<Vec<_>>(), "{sort} desc");
    }
}

fn stable_pagination(world: &World) {
    let sandboxes = create_three(world, "once");
    let mut ids: Vec<&str> = sandboxes.iter().map(|sandbox| sandbox.id.as_str()).collect();
    ids.sort_unstable();
    for sort in ["lastActivityAt", "memoryGib", "cpu", "name", "createdAt"] {
        for order in ["asc", "desc"] {
            let query = format!("{}&limit=1&sort={sort}&order={order}", labels("once"));
            let mut transient = Vec::new();

            let listed = fetch_pages(world, &query, |_| {
                // Change the sort keys, and create and delete other sandboxes.
                for sandbox in &sandboxes {
                    let path = format!("/sandbox/{}/last-activity", sandbox.id);
                    world.api(0, Method::POST, &path, None).expect(201);
                }
                if sort == "memoryGib" && order == "asc" {
                    let info = world.get(0, &format!("/sandbox/{}", ids[0])).expect(200).json();
                    let resize = json!({ "memory": info["memory"].as_u64().unwrap() + 1 });
                    world
                        .api(1, Method::POST, &format!("/sandbox/{}/resize", ids[0]), Some(resize))
                        .expect(200);
                }
                transient.pop();
                transient.push(world.create_with(1, json!({ "labels": { "trial": "once" } })));
            });

            let mut seen: Vec<&str> = field(&listed, "id").into_iter().filter_map(Value::as_str).collect();
            seen.retain(|id| ids.contains(id));
            seen.sort_unstable();
            assert_eq!(seen, ids, "{sort} {order}");
        }
    }
}

fn filtered(world: &World) {
    let sandboxes = create_three(world, "filtered");
    let path = |index: usize, suffix: &str| format!("/sandbox/{}{suffix}", sandboxes[index].id);
    world.api(0, Method::POST, &path(1, "/public/true"), None).expect(200);
    world.api(0, Method::POST, &path(2, "/stop"), None).expect(200);
    world.api(0, Method::POST, &path(0, "/ttl/600"), None).expect(200);
    let created = |index| world.get(0, &path(index, "")).expect(200).json()["createdAt"].clone();
    let (first, last) = (created(0), created(2));
    let text = |value: &Value| value.as_str().unwrap().to_owned();

    for (filter, expected) in [
        ("minCpu=2".to_owned(), &["a", "c"][..]),
        ("maxCpu=2.0".into(), &["b", "c"]),
        ("minMemoryGiB=2&maxMemoryGiB=2".into(), &["c"]),
        ("maxDiskGiB=4".into(), &["b", "c"]),
        ("isPublic=true".into(), &["a"]),
        ("isPublic=false".into(), &["b", "c"]),
        ("isRecoverable=true".into(), &[]),
        ("states=stopped".into(), &["c"]),
        ("regionIds=us".into(), &["a"]),
        ("name=FILTERED-B".into(), &["b"]),
        (format!("id={}", sandboxes[0].id[..30].to_uppercase()), &["b"]),
        (format!("createdAtAfter={}", text(&first)), &["a", "c"]),
        (format!("createdAtBefore={}", text(&last)), &["b", "a"]),
        ("lastEventBefore=2001-01-01T00:00:00Z".into(), &[]),
        ("lastEventAfter=2001-01-01".into(), &["b", "a", "c"]),
        ("autoDestroyAtAfter=2001-01-01T00:00:00.000000%2B0000".into(), &["b"]),
        ("autoDestroyAtBefore=2001-01-01".into(), &[]),
        ("sandboxClasses=container".into(), &["b", "a", "c"]),
        ("sandboxClasses=windows".into(), &[]),
        ("minGpu=1".into(), &[]),
        ("includeErroredDeleted=true&includeWarm=true".into(), &["b", "a", "c"]),
    ] {
        let listed =
            fetch_pages(world, &format!("{}&limit=2&order=asc&{filter}", labels("filtered")), |_| {});
        let expected: Vec<_> = expected.iter().map(|name| json!(format!("filtered-{name}"))).collect();
        assert_eq!(field(&listed, "name"), expected.iter().collect::<Vec<_>>(), "{filter}");
        let newest = fetch_pages(world, &format!("{}&limit=2&{filter}", labels("filtered")), |_| {});
        assert_eq!(newest.len(), expected.len(), "{filter}, newest first");
    }
}

fn numbered(world: &World) {
    let sandboxes = create_three(world, "numbered");
    let ids: Vec<&str> = sandboxes.iter().map(|sandbox| sandbox.id.as_str()).collect();
    let mut others = Vec::new();
    let mut seen = Vec::new();
    for page in 1..=3 {
        let path = format!("/sandbox/paginated?{}&limit=1&page={page}&name=UMBERED-", labels("numbered"));
        let info = world.get(2, &path).expect(200).json();
        assert_eq!(
            (&info["total"], &info["totalPages"], &info["page"]),
            (&json!(3), &json!(3), &json!(page))
        );
        seen.extend(field(info["items"].as_array().unwrap(), "id").into_iter().cloned());
        let newer = json!({ "name": format!("numbered-{page}"), "labels": { "trial": "numbered" } });
        others.push(world.create_with(0, newer));
    }
    assert_eq!(seen, ids.into_iter().rev().map(Value::from).collect::<Vec<_>>());
}
