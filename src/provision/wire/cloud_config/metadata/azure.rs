//! `SharedConfig.xml`, written by Azure's agent.

use super::xml::{attribute, each_element};
use super::{BadMetadata, Metadata};

/// Reads the addresses of this machine. The file may describe several machines of a deployment.
pub fn metadata(xml: &[u8]) -> Result<Metadata, BadMetadata> {
    let mut metadata = Metadata::default();
    let addresses = &mut metadata.addresses;
    let (mut ours, mut within) = (String::new(), false);
    each_element(xml, "Azure", |element| match element.local_name().as_ref() {
        "Incarnation" => ours = attribute(element, "instance"),
        "Instance" => {
            within = !ours.is_empty() && attribute(element, "id") == ours;
            if within {
                addresses.private_ipv4 = attribute(element, "address");
            }
        }
        "Endpoint" if within && addresses.public_ipv4.is_empty() => {
            let public = attribute(element, "loadBalancedPublicAddress");
            public.split(':').next().unwrap_or_default().clone_into(&mut addresses.public_ipv4);
        }
        _ => {}
    })?;
    Ok(metadata)
}

#[cfg(test)]
mod tests {
    use super::*;

    const XML: &str = r#"<?xml version="1.0" encoding="utf-8"?>
      <SharedConfig version="1.0.0.0" goalStateIncarnation="1">
        <Deployment name="a" guid="{x}"><Service name="a" guid="{0}"/></Deployment>
        <Incarnation number="1" instance="web_1" guid="{y}"/>
        <Instances>
          <Instance id="web_0" address="10.0.0.4"><InputEndpoints>
            <Endpoint name="SSH" loadBalancedPublicAddress="192.0.2.4:22" isPublic="true"/>
          </InputEndpoints></Instance>
          <Instance id="web_1" address="10.0.0.5"><InputEndpoints>
            <Endpoint name="inner" isPublic="false"/>
            <Endpoint name="SSH" loadBalancedPublicAddress="192.0.2.5:22" isPublic="true"/>
            <Endpoint name="HTTP" loadBalancedPublicAddress="192.0.2.6:80" isPublic="true"/>
          </InputEndpoints></Instance>
        </Instances>
      </SharedConfig>"#;

    #[test]
    fn addresses_belong_to_this_instance() {
        let addresses = metadata(XML.as_bytes()).unwrap().addresses;
        assert_eq!((&*addresses.private_ipv4, &*addresses.public_ipv4), ("10.0.0.5", "192.0.2.5"));
    }

    #[test]
    fn file_without_an_instance_has_no_addresses() {
        for xml in ["", "<SharedConfig/>", "<Instance id='' address='10.0.0.1'/>"] {
            assert_eq!(metadata(xml.as_bytes()).unwrap(), Metadata::default(), "{xml}");
        }
        assert!(metadata(&XML.as_bytes()[..300]).is_err(), "a file that is cut off");
    }
}
