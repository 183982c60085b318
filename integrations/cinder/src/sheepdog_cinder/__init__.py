"""An OpenStack Cinder volume driver: ``volume_driver = sheepdog_cinder.driver.SheepdogDriver`` (docs/openstack.md)."""
