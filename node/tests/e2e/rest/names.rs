//! Tests sandbox name uniqueness across regions.

use reqwest::Method;
use serde_json::json;

use crate::TestCase;
use crate::harness::world::{EU, US, World};

pub const TESTS: &[TestCase] = &[
    ("name_is_reserved_in_all_regions_until_deleted", reserved),
    ("only_one_region_wins_a_name_race", race),
    ("create_with_the_same_idempotency_key_returns_the_same_sandbox", idempotent_create),
];

fn idempotent_create(world: &World) {
    let create = |node: usize, body: serde_json::Value| {
        let request = world.http.post(format!("{}/sandbox", world.cluster.api(node))).json(&body);
        world.send(request.bearer_auth(&world.cluster.ready.api_key).header("idempotency-key", "once"))
    };
    let first = create(EU[0], json!({ "name": "asked-twice" })).expect(200).json();

    assert_eq!(create(EU[1], json!({ "name": "asked-twice" })).expect(200).json()["id"], first["id"]);
    let other = create(EU[1], json!({ "name": "asked-twice", "public": true })).expect(409);
    assert!(other.body.contains("this key and other options"), "{}", other.body);
    world.api(EU[0], Method::DELETE, "/sandbox/asked-twice", None).expect(200);
}

fn reserved(world: &World) {
    let named = || json!({ "name": "everywhere" });
    let first = world.create_with(EU[0], named());
    let parent = world.create(US);

    for path in ["/sandbox".to_owned(), format!("/sandbox/{}/fork", parent.id)] {
        let rejected = world.api(US, Method::POST, &path, Some(named())).expect(409);
        assert!(rejected.body.contains("region eu"), "{}", rejected.body);
    }

    drop(first);
    assert_eq!(world.create_with(US, named()).owner, US);
}

fn race(world: &World) {
    for round in 0..3 {
        let named = || Some(json!({ "name": format!("race-{round}") }));
        // Retry on 503, which is returned while the other create is in progress.
        let create = |node| {
            (0..20)
                .map(|_| world.api(node, Method::POST, "/sandbox", named()))
                .find(|response| response.status != 503)
                .unwrap()
        };
        let mut responses = std::thread::scope(|scope| {
            [EU[0], US].map(|node| scope.spawn(move || create(node))).map(|handle| handle.join().unwrap())
        });

        responses.sort_by_key(|response| response.status);
        assert_eq!([responses[0].status, responses[1].status], [200, 409], "{}", responses[1].body);
        drop(world.track(&responses[0].json()));
    }
}
