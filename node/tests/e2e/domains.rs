//! Tests custom domains. The `certificate` module tests their certificates.

use std::time::Duration;

use reqwest::Method;
use serde_json::json;

use crate::Rule;
use crate::organizations::Tenant;
use crate::world::{EU, US, World};

pub const RULES: &[Rule] = &[("custom_domain_routes_only_while_its_organization_owns_it", leads)];

fn leads(world: &World) {
    let sandbox = world.create(EU[0]);
    world.serve(&sandbox, 8000, "mkdir api; echo mine > api/health; python3 -m http.server 8000");
    let to = |port: u16| Some(json!({ "sandbox": sandbox.id, "port": port }));
    let point = |name: &str, port| world.api(US, Method::PUT, &format!("/domains/{name}"), to(port)).status;
    let visit =
        || world.http.get(format!("{}/health", world.cluster.api(US))).header("host", "App.shop.test:80");
    let own = &world.cluster.ready.organization_id;
    assert_eq!(point("app.shop.test", 8000), 403);
    world.atoll(&["organization", "domains", own, "shop.test"]).unwrap();
    assert_eq!(
        [point("myshop.test", 8000), point("*.shop.test", 8000), point("shop.test", 2280)],
        [403, 400, 400]
    );

    assert_eq!(point("APP.shop.test.", 8000), 204);

    world.send(visit()).expect(401);
    let token = world.preview_token(&sandbox, 8000);
    assert_eq!(world.send(visit().header("x-daytona-preview-token", token)).expect(200).body, "mine\n");

    let tenant = Tenant::new(world, "neighbour");
    let given = Some(json!({ "domains": ["shop.test"] }));
    tenant.ask(US, Method::PUT, &format!("/organizations/{}/domains", tenant.id()), given).expect(403);
    world.atoll(&["organization", "domains", &tenant.name, "shop.test"]).unwrap();
    tenant.ask(US, Method::PUT, "/domains/other.shop.test", to(8000)).expect(404);
    let theirs = tenant.ask(US, Method::POST, "/sandbox", Some(json!({}))).expect(200).json();
    tenant
        .ask(US, Method::PUT, "/domains/app.shop.test", Some(json!({ "sandbox": theirs["id"], "port": 80 })))
        .expect(409);
    tenant.ask(US, Method::DELETE, "/domains/app.shop.test", None).expect(404);
    assert_eq!(tenant.ask(US, Method::GET, "/domains", None).json(), json!([]));

    let one_more = |number: usize| {
        let to = Some(json!({ "sandbox": theirs["id"], "port": 80 }));
        tenant.ask(EU[0], Method::PUT, &format!("/domains/n{number}.shop.test"), to)
    };
    (0..100).for_each(|number| drop(one_more(number).expect(204)));
    let refused = one_more(100);
    assert!(refused.status / 100 == 4 && refused.body.contains("100"), "{}", refused.body);
    world.atoll(&["organization", "domains", &tenant.name]).unwrap();

    world.atoll(&["organization", "domains", own]).unwrap();
    world.eventually(Duration::from_secs(10), || {
        let answer = world.send(visit());
        (answer.status == 200 && !answer.body.contains("mine"), answer.body)
    });
}
