"""Tests of the dledger client against Apache RocketMQ servers."""
