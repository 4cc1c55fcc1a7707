<?xml version="1.0" encoding="utf-8"?>
<zone target="ACCEPT">
  <short>swarmnet</short>
  <description>Traffic from swarmnet's tasks. The worker's own rules restrict it.</description>
  <!-- A wildcard, because the exact name would conflict with a zone that already lists the bridge. -->
  <interface name="sn-egress+"/>
</zone>
