//! Decides which names would shadow an image for a whole organization, and therefore require `write:snapshots`.
//!
//! Snapshots and imported images take precedence over registries. Almost every name is also a valid Docker Hub
//! reference, but Docker Hub has only its official images under names without a namespace.

use atoll_api::ids::OrganizationId;
use atoll_common::config::{BASE_SNAPSHOT, EXTRA_SNAPSHOTS};
use atoll_images::store::Reference;

use super::from_imported_path;

/// The current and former Docker Official Images: the files in `library/` of `docker-library/official-images`.
const OFFICIAL_IMAGES: &str = "adminer adoptopenjdk aerospike almalinux alpine alt amazoncorretto amazonlinux api-firewall arangodb \
    archlinux azul-zulu backdrop bash bonita buildpack-deps busybox caddy cassandra celery centos \
    chronograf cirros clearlinux clefos clickhouse clojure composer consul convertigo couchbase couchdb \
    couchdb-nouveau crate crux dart debian django docker docker-dev drupal eclipse-mosquitto \
    eclipse-temurin eggdrop elasticsearch elixir emqx erlang espocrm euleros express-gateway fedora \
    flink fluentd friendica fsharp gazebo gcc geonetwork ghost glassfish golang gradle groovy haproxy \
    haskell haxe hello-seattle hello-world hipache hitch hola-mundo httpd hylang ibm-semeru-runtimes \
    ibmjava influxdb iojs irssi java jenkins jetty jobber joomla jruby julia kaazing-gateway kapacitor \
    kibana known kong krakend lightstreamer lightstreamer-server liquibase logstash mageia mariadb \
    matomo maven mediawiki memcached mongo mongo-express monica mono mosquitto mysql nats nats-streaming \
    neo4j neurodebian nextcloud nginx nim node notary notary-server notary-signer nuxeo odoo \
    open-liberty openjdk opensuse oraclelinux orientdb owncloud percona perl photon php php-zendserver \
    phpmyadmin piwik plone postfixadmin postgres pypy python r-base rabbitmq rails rakudo-star rapidoid \
    redis redmine registry rethinkdb rocket.chat rockylinux ros ruby rust sapmachine satosa sentry \
    silverpeas sl solr sonarqube sourcemage spark spiped storm swarm swift swipl teamspeak telegraf \
    thrift tomcat tomee traefik ubuntu ubuntu-debootstrap ubuntu-upstart unit varnish vault \
    websphere-liberty wordpress xwiki yourls zend-php znc zookeeper";

/// Returns whether a tag in this repository of the organization would shadow an external or built-in image.
pub fn push_shadows_image(organization_id: OrganizationId, path: &str) -> bool {
    let Ok(image) = from_imported_path(&format!("{organization_id}/{path}")).parse::<Reference>() else {
        return false;
    };
    !image.is_local() && library_name(&image).is_none_or(is_well_known)
}

/// Returns whether a snapshot with this name would shadow an official or built-in image, or one that is named with
/// its registry. A name such as `team/app` is an ordinary snapshot name, although Docker Hub may have it too.
pub fn snapshot_shadows_image(name: &str) -> bool {
    let has_registry =
        name.split_once('/').is_some_and(|(first, _)| first.contains(['.', ':']) || first == "localhost");
    name.parse::<Reference>()
        .is_ok_and(|image| has_registry || library_name(&image).is_some_and(is_well_known))
}

/// Returns the name of an image that has neither a registry nor a namespace, such as `python`.
fn library_name(image: &Reference) -> Option<&str> {
    image.repository.strip_prefix("library/").filter(|_| image.host == "docker.io")
}

fn is_well_known(name: &str) -> bool {
    name == BASE_SNAPSHOT
        || EXTRA_SNAPSHOTS.contains(&name)
        || OFFICIAL_IMAGES.split(' ').any(|official| official == name)
}
