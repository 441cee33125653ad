//! Tests custom domains. The `certificate` module tests their certificates.

use std::time::Duration;

use reqwest::Method;
use serde_json::json;

use crate::TestCase;
use crate::auth::organizations::Tenant;
use crate::harness::world::{EU, US, World};

pub const TESTS: &[TestCase] = &[("custom_domain_routes_only_while_its_organization_owns_it", routing)];

fn routing(world: &World) {
    let sandbox = world.create(EU[0]);
    world.serve(&sandbox, 8000, "mkdir api; echo mine > api/health; python3 -m http.server 8000");
    let target = |port: u16| Some(json!({ "sandbox": sandbox.id, "port": port }));
    let set_domain =
        |name: &str, port| world.api(US, Method::PUT, &format!("/domains/{name}"), target(port)).status;
    let request =
        || world.http.get(format!("{}/health", world.cluster.api(US))).header("host", "App.shop.test:80");
    let organization_id = &world.cluster.ready.organization_id;
    assert_eq!(set_domain("app.shop.test", 8000), 403);
    world.atoll(&["organization", "domains", organization_id, "shop.test"]).unwrap();
    assert_eq!(
        [set_domain("myshop.test", 8000), set_domain("*.shop.test", 8000), set_domain("shop.test", 2280)],
        [403, 400, 400]
    );

    assert_eq!(set_domain("APP.shop.test.", 8000), 204);

    world.send(request()).expect(401);
    let token = world.preview_token(&sandbox, 8000);
    assert_eq!(world.send(request().header("x-daytona-preview-token", token)).expect(200).body, "mine\n");

    let tenant = Tenant::new(world, "neighbour");
    let domains = Some(json!({ "domains": ["shop.test"] }));
    tenant.request(US, Method::PUT, &format!("/organizations/{}/domains", tenant.id()), domains).expect(403);
    world.atoll(&["organization", "domains", &tenant.name, "shop.test"]).unwrap();
    tenant.request(US, Method::PUT, "/domains/other.shop.test", target(8000)).expect(404);
    let tenant_sandbox = tenant.request(US, Method::POST, "/sandbox", Some(json!({}))).expect(200).json();
    tenant
        .request(
            US,
            Method::PUT,
            "/domains/app.shop.test",
            Some(json!({ "sandbox": tenant_sandbox["id"], "port": 80 })),
        )
        .expect(409);
    tenant.request(US, Method::DELETE, "/domains/app.shop.test", None).expect(404);
    assert_eq!(tenant.request(US, Method::GET, "/domains", None).json(), json!([]));

    let add_domain = |number: usize| {
        let target = Some(json!({ "sandbox": tenant_sandbox["id"], "port": 80 }));
        tenant.request(EU[0], Method::PUT, &format!("/domains/n{number}.shop.test"), target)
    };
    (0..100).for_each(|number| drop(add_domain(number).expect(204)));
    let rejected = add_domain(100);
    assert!(rejected.status / 100 == 4 && rejected.body.contains("100"), "{}", rejected.body);
    world.atoll(&["organization", "domains", &tenant.name]).unwrap();

    world.atoll(&["organization", "domains", organization_id]).unwrap();
    world.eventually(Duration::from_secs(10), || {
        let response = world.send(request());
        (response.status == 200 && !response.body.contains("mine"), response.body)
    });
}
