<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>swarmnet</short>
  <description>Traffic between the managers and workers of a swarm, on the default ports.</description>
  <port protocol="tcp" port="2374"/>
  <port protocol="tcp" port="2377"/>
  <port protocol="tcp" port="2378"/>
  <port protocol="tcp" port="7946"/>
  <port protocol="udp" port="7946"/>
  <port protocol="udp" port="4500"/>
  <port protocol="udp" port="4789"/>
  <!-- Encrypted networks, after decryption. The worker drops plaintext VXLAN on these ports. -->
  <port protocol="udp" port="20000-24095"/>
  <protocol value="esp"/>
</service>
